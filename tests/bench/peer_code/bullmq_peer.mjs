// BullMQ. usage: bullmq_peer.mjs enqueue N | worker CONCURRENCY
import { openSync, writeSync } from "node:fs";
import { Redis } from "ioredis";
import { Queue, Worker } from "bullmq";

const connection = new Redis({
  host: "127.0.0.1",
  port: Number(process.env.PEERS_PORT),
  maxRetriesPerRequest: null,
});
const [mode, number] = process.argv.slice(2).map((word, i) => (i ? Number(word) : word));
const task = process.env.PEERS_TASK;
const lines = task === "lines" ? 10 : 1;

function jobOf(i) {
  const opts = { removeOnComplete: task === "empty" ? true : { age: 3600 } };
  if (task === "keyed") opts.priority = 1 + (i % 3); // groups need BullMQ Pro
  if (task === "failing") opts.attempts = 2;
  return { name: "order", data: { i, customer: "x".repeat(60), total: 19.9 }, opts };
}

async function work(job) {
  const { i, total } = job.data;
  if (task === "failing" && i % 20 === 0 && !job.attemptsMade) throw new Error("the provider is busy");
  for (let line = 0; line < lines; line++) {
    const event = `order ${i} is confirmed, with a total of ${total.toFixed(2)}`;
    writeSync(2, JSON.stringify({ timestamp: new Date(), level: "info", event, job: job.id }) + "\n");
  }
  const result = { order: i, status: "confirmed" };
  if (task === "step") await job.updateData({ ...job.data, confirm: result }); // its manual's pattern for steps
  return result;
}

if (mode === "enqueue") {
  const queue = new Queue("bench", { connection });
  const began = performance.now();
  for (let at = 0; at < number; at += 500) {
    const jobs = [];
    for (let i = at; i < Math.min(number, at + 500); i++) jobs.push(jobOf(i));
    await queue.addBulk(jobs);
  }
  console.log(Math.round(number / ((performance.now() - began) / 1000)));
  await queue.close();
  connection.disconnect();
} else {
  // no shared memory here: the count is written now and then, and at every hundredth, so at the last one too
  const file = openSync(process.env.PEERS_TALLY, "r+");
  const cell = Buffer.alloc(8);
  let count = 0n;
  new Worker("bench", async (job) => {
    const result = task === "empty" ? undefined : await work(job);
    count += 1n;
    if (count % 50n === 0n) {
      cell.writeBigUInt64LE(count);
      writeSync(file, cell, 0, 8, 0);
    }
    return result;
  }, { connection, concurrency: number });
}
