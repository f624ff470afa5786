"""The intended differences from the previous release: one row for each row of the tables in upgrading.md."""

from typing import NamedTuple


class Change(NamedTuple):
    step: str
    """The first cell of its row in upgrading.md."""
    declared: tuple[str, ...] = ()
    """Regular expressions for the lines that `surface.breaks` reports for declared.txt."""
    observed: tuple[str, ...] = ()
    """The same for observed.txt. A change of behaviour may have no such line in either file."""


CHANGES = (
    Change(
        "use `TaskDetails.evidence`, or `evidence` in `task show --json`",
        declared=(r"gone: python chronosd\.inspector\.TaskDetails\.evidence",),
        observed=(r"gone: run task show \w+ --json: \.evidence\b.*",),
    ),
    Change(
        "use a second name that 1.3.0 kept for earlier programs",
        declared=(
            r"gone: python chronosd\.inspector\.Cancellation\.RESTLESS",
            r"gone: command chronosd queue purge takes --keep-sleeping alone",
        ),
        observed=(
            r"gone: run (status --json: |top --once --json: \.daemon)\.steps\b.*",
            r"gone: run doctor --deep --json: \.sound",
            r"gone: run check --json: \.meaning\.at once",
        ),
    ),
    Change(
        "query `chronos_loop_age_seconds` by a loop's second name",
        observed=(
            r"gone: metric chronos_loop_age_seconds has loop="
            r"(groundwork|recovery|names|strays|cancels|gauges)",
        ),
    ),
    Change("rely on the alert `old-daemon`"),
    Change(
        "use `django`, and name `QUEUE.high` or `QUEUE.low` in code, `chronos.yaml` or queries,"
        " but not under `queues`"
    ),
    Change("use `celery` without `overlap_workers`"),
    Change("use `celery` without `log.root_level`"),
    Change("use `celery` without `worker_pool`, and the application's own `worker_pool` is not prefork"),
    Change("use `celery` without `worker_pool`, and rely on `worker_ready` or `atexit` in each worker"),
    Change("use the pool `solo`, `threads`, `gevent` or `eventlet` without `workers` or `concurrency`"),
    Change("use `worker_pool: gevent` without `greenlets`"),
    Change(
        "run Celery's tasks in threads or greenlets, and they read a context variable that the imports or"
        " a `lifespan` have set"
    ),
    Change(
        "have `global_keyprefix`, `queue_name_prefix` or `predefined_queues` in"
        " `broker_transport_options`, and no `namespace`"
    ),
    Change(
        "run `beat` under one name and namespace for two applications or stages, or on hosts that have no"
        " task in common"
    ),
    Change("run `init --celery` in a script, with a flag such as `--time-limit` or `--scheduler`"),
    Change(
        "have a users file that is not UTF-8, or pipe several files with byte order marks into one `enqueue`"
    ),
    Change(
        "use `words`, `fixed`, `statuses`, `varying` or `add` of a `Reason`",
        declared=(r"gone: python chronosd\.inspector\.Reason\.(words|fixed|statuses|varying|add)\b.*",),
    ),
    Change("pass a saved name to `--reason` or `reason=`, or read `reason` from `task errors --json`"),
    Change("query `chronos_tasks_processed_total`, and a Celery task has `throws`"),
    Change("call `Inspector.purge` with `text`"),
    Change("run `console add-user` without `--role` to make an operator a reader"),
    Change("serve the console from several daemons with one `session_key_file`"),
    Change("run `chronosd enqueue` with a configuration that has the kind's handler"),
    Change("pass `chronosd enqueue` a number that a float would round, or a kind with serializers"),
    Change("list kinds under `http.enqueue`"),
    Change("keep a `history` of Celery's tasks, and a secret follows a long argument"),
    Change("enqueue by name, and have not set `declarations`"),
    Change("omit `queue` in a schedule or `on_dead_letter` of the file, and the function declares a queue"),
    Change("pass `reuse_id=False` without a retention"),
    Change("run a step or child in `except` or `finally`, and rely on a retry after that block's error"),
    Change("have `concurrency: 1`, and a handler is interrupted by its timeout or a cancellation"),
    Change("call a function's `enqueue` inside Django's `atomic`, or with `ATOMIC_REQUESTS`"),
    Change(
        "use `enqueue_on_commit`, `transaction=` with an alias, or the backend's `on_commit`, and a"
        " database has no outbox table"
    ),
    Change("call a step or wait, or set the cursor, inside `atomic`"),
    Change("get a warning that the tasks of a Django module are not loaded because of an error"),
    Change(
        "change or remove the default of a function's parameter, read it from `task.args`, or handle the kind"
        " in Go"
    ),
    Change("send a field that the handler's model, dataclass or TypedDict lacks"),
    Change(
        "have a serializer on a parameter, a result, a TypedDict or a plain dataclass, or pass a `Kind` a"
        " dict for a model with one"
    ),
    Change("declare or pass `unique` or `debounce` for an encrypted argument"),
    Change(
        "get the warning that a `key` or `debounce_key` is a constant, that an argument loses a field, or"
        " that a delay looks like a Unix time"
    ),
    Change("list more sync than async `middleware` and have an async handler, or the reverse"),
    Change(
        "keep a renamed function's old kind, with a `per_kind` limit or an override for only one of the"
        " two kinds"
    ),
    Change(
        "return a `Decimal`, date, UUID, path, tuple or bytes from a step without a return type, or in a"
        " `dict` or `list`"
    ),
    Change("have a schedule in `chronos.yaml` with an argument or field that its handler lacks"),
    Change("have end-to-end tests that use chronosd's fixtures and pass the real server's URL to a client"),
    Change("keep more than 10,000 results in a queue, and have not set `janitor.max_completed`"),
    Change("enqueue in long loops on an embedded server"),
    Change("get the warning that a Django cache uses chronosd's Redis database"),
    Change(
        "get a warning from `check` that a value in the file is misread, or that"
        " `$CHRONOSD_REDIS_URL` is ignored"
    ),
    Change("have an unknown option in the Redis URL, or an empty variable in `redis` or `namespace`"),
    Change("pass `pause_key` a Unix time, or `--rate` a rate such as `1.000/h`"),
    Change(
        "read arguments or results from the output of `task ls`, `task show` or the history, or search or"
        " purge by a secret"
    ),
    Change("need httpx's line for each request"),
    Change(
        "omit the value of `task signal`",
        observed=(r"(gone|changed): run task signal (missing go|scheduled go --json): .*",),
    ),
    Change("rerun cancelled or expired tasks with `run-all`"),
    Change("pass `since` or `until` to a bulk action for other tasks than dead letters"),
    Change(
        "delete waiting tasks, children or tasks with stored steps with `purge`, or count them with"
        " `count_tasks`"
    ),
    Change(
        "repeat a selecting option such as `--kind`, or pass an empty one, also as a filter of a bulk action"
    ),
    Change(
        "run `task erase-history` without a queue",
        observed=(r"(gone|changed): run task erase-history --yes --json: .*",),
    ),
    Change("rely on `reload`, `restart` or `stop` returning at once"),
    Change("run `doctor` in a script"),
    Change("get the warning of `chronosd enqueue` that the running handler rejects the arguments"),
    Change(
        "run `embedded://` through a link `current`, in a directory that is world-writable,"
        " or that the daemon cannot write"
    ),
    Change("rely on `max_retry=0` to archive a task that a kill cuts off during a stop"),
    Change("read `schedule ls` in a script"),
    Change("have a schedule without `misfire`"),
    Change("have a cron schedule in an hour that daylight saving skips or repeats"),
    Change(
        "get a warning of a schedule's two day fields, of a step such as `*/90`, of Django's"
        " `TIME_ZONE`, or of arguments that do not fit"
    ),
    Change("call `function.schedule` in a view or a task"),
    Change(
        "give several hosts a schedule with the same name and kind, but other arguments"
        " or another shared queue"
    ),
    Change("use `alerts` with Apprise before 2.2"),
    Change('let "Ended" resolve incidents, or set their key in an alert URL'),
    Change("use `alerts`"),
    Change("call `testing.run` under `chronosd_inline`"),
    Change("call `assert_idempotent` for a handler that does not finish"),
    Change("compare the whole of `status().to_json()`"),
    Change("rely on retries of a handler whose group exceeds 10,000 members"),
    Change("go back with `celery`"),
)
