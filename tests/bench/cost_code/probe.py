"""Runs in the environment of one queue, and imports nothing that the queue might import itself.

probe.py APP measure COUNT SERVER_PID    prints the producer's costs as name=value
probe.py APP send [COUNT]                enqueues one task, or so many
probe.py APP command                     prints the arguments of `python -m` that start a worker
"""

import os
import sys
import time

ARGUMENTS = (4711, "ada@example.com", True)
WARM_UP = 200


def resident_mib():
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS")) / 1024


def measure(app, count, server_pid):
    began_s = time.process_time()
    enqueue = __import__(app).enqueue
    import_s = time.process_time() - began_s
    enqueue(*ARGUMENTS)
    start_s = time.process_time() - began_s
    for _ in range(WARM_UP):
        enqueue(*ARGUMENTS)
    server_clock = (~server_pid << 3) | 2  # see chronosd.cli.bench.harness.cpu_s
    client_s, server_s = time.process_time(), time.clock_gettime(server_clock)
    for _ in range(count):
        enqueue(*ARGUMENTS)
    client_s, server_s = time.process_time() - client_s, time.clock_gettime(server_clock) - server_s
    print(f"import_cpu_ms={import_s * 1e3} start_cpu_ms={start_s * 1e3} memory_mib={resident_mib()}")
    print(f"client_cpu_us={client_s / count * 1e6} server_cpu_us={server_s / count * 1e6}")


if __name__ == "__main__":
    app, action, *numbers = sys.argv[1:]
    if action == "measure":
        measure(app, *map(int, numbers))
    elif action == "send":
        for _ in range(int(numbers[0]) if numbers else 1):
            __import__(app).enqueue(*ARGUMENTS)
    else:
        print(*__import__(app).command(os.environ["PEERS_QUEUES"].split()))
