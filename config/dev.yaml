# yaml-language-server: $schema=chronos.schema.json
#
# To try chronosd: it starts its own server (data in .chronosd/ beside this file), runs the example handlers and
# logs readable lines. chronos.yaml in the same directory explains every key.
#
#   chronosd run -c config/dev.yaml
#   chronosd enqueue email:send '{"to": "a@b.c"}' -c config/dev.yaml

redis:
  url: embedded://

queues:
  critical: 6
  default: 3
  low: 1

pythonpath: [".."]

handlers:
  email:send: handlers_example.email:send_email
  image:resize: {import: "handlers_example.images:resize", timeout: 2m}
  report:build: handlers_example.reports:build
  flaky:fetch: {import: "handlers_example.flaky:fetch", retry: {base: 1s, cap: 10s}}
  always:wrong: handlers_example.wrong:always_wrong
  payment:charge: handlers_example.payments:charge

workers: 2
concurrency: auto

# `chronosd console -c config/dev.yaml` prints a link to the console. Port 0: any free port.
http: {listen: "127.0.0.1:0", console: true}

log: {level: debug, format: console}
