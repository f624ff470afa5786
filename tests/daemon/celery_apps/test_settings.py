"""No setting of Celery is ignored in silence."""

import pytest
import redis

WARNINGS = """
    import os
    from pathlib import Path
    from celery import Celery
    from chronosd.config.load import parse
    from chronosd.contrib.celery import ignored

    os.environ.update(SET="redis://localhost/0")

    def warnings(settings, keys):
        own = Celery(set_as_current=False)
        own.conf.update(settings)
        text = "celery: shop:app\\n" + keys + ("" if keys.startswith("queues") else "\\nqueues: [celery, b]")
        config = parse(text, source="chronos.yaml", base=Path(), env=os.environ)
        return list(ignored.warnings(own, config, []))
"""


def options(**values):
    return {"broker_transport_options": values}


POOL = "pools: {p: {queues: [b], workers: 2, concurrency: 2, recycle: {max_tasks: 5}}}"
THREADS = "worker_pool: threads\n"
WEIGHTS = "queues: {celery: 2, b: 1}"
STAGING = {"broker_url": "redis://:hunter2@localhost/1"}
PRIORITY = {"broker_url": "redis://", "task_routes": {"shop.add": {"priority": 3}}}

CASES = [  # the settings, keys that do not replace them, how the warning begins, and keys that do
    (options(queue_order_strategy="priority"), WEIGHTS, "queue_order", f"{WEIGHTS}\nstrict_priority: true"),
    (options(queue_order_strategy="sorted"), "strict_priority: true", "queue_order", "queues: [celery]"),
    (options(priority_steps=[0, 1]), "", "priority_steps", POOL),
    (PRIORITY, "", "the priority of shop.add is ignored across queues", WEIGHTS),
    ({"worker_concurrency": 3}, POOL, "worker_concurrency is ignored in the pool default", "workers: 3"),
    ({"worker_max_tasks_per_child": 5}, POOL, "worker_max_tasks", "recycle: {max_tasks: 5}"),
    ({"worker_max_memory_per_child": 9}, "recycle: {max_tasks: 5}", "worker_max", "recycle: {max_memory: 0}"),
    ({"worker_concurrency": 3}, f"{THREADS}workers: 3", "worker_concurrency", f"{THREADS}concurrency: 3"),
    ({"worker_proc_alive_timeout": 99}, "", "worker_proc_alive_timeout", "startup_timeout: 2m"),
    ({"broker_url": "redis://:hunter2@localhost/3"}, "", "broker_url", "redis: redis://localhost/3"),
    (STAGING, "redis: ${URL:-redis://localhost/0}", "broker_url", "redis: ${URL:-redis://127.0.0.1:6379/1}"),
    (STAGING, "redis: ${URL:-redis://localhost:1/1}", "broker_url", "redis: ${SET:-redis://localhost/0}"),
    ({"broker_use_ssl": True}, "", "broker_use_ssl", "redis: rediss://localhost"),
]


def test_the_table_has_every_setting_flag_and_redis_option_of_the_installed_celery(project):
    missing = project().script("""
        from celery.app.defaults import DEFAULTS
        from celery.bin.celery import celery as program
        from kombu.transport.redis import SentinelChannel
        from chronosd.contrib.celery.settings import FLAGS, SETTINGS, TRANSPORT_OPTIONS, Setting

        settings = {name for name in DEFAULTS if name.split("_")[0] in ("worker", "broker", "task", "beat")}
        settings |= {rule.name for rule in FLAGS.values() if isinstance(rule, Setting)}
        commands = (program, program.commands["worker"], program.commands["beat"])
        found = [
            *settings - SETTINGS.keys(),
            *{option.name for command in commands for option in command.params} - FLAGS.keys(),
            *set(SentinelChannel.from_transport_options) - TRANSPORT_OPTIONS.keys(),
        ]
    """)
    assert missing == []


def test_a_setting_has_a_warning_until_the_file_replaces_it_in_every_pool(project):
    code = f"    found = [(warnings(case[0], case[1]), warnings(case[0], case[3])) for case in {CASES!r}]"
    for case, (before, after) in zip(CASES, project().script(WARNINGS + code), strict=True):
        assert [warning.startswith(case[2]) for warning in before] == [True], (case, before)
        assert "hunter2" not in before[0]
        assert after == [], case


def test_only_settings_whose_effect_is_lost_have_a_warning_also_under_their_old_names(project):
    harmless = {"worker_prefetch_multiplier": 1, "task_acks_late": True, "worker_concurrency": 0}
    harmless |= options(visibility_timeout=9, queue_order_strategy="round_robin")
    cases = [harmless, {"worker_direct": True}, {"CELERYD_CONCURRENCY": 3}]
    found = project().script(f"{WARNINGS}    found = [warnings(settings, '') for settings in {cases!r}]")
    named = [[warning.split()[0] for warning in warnings] for warnings in found]
    assert named == [[], ["worker_direct"], ["worker_concurrency"]]


@pytest.mark.slow
def test_a_daemon_logs_the_warning_and_runs(project):
    one = project(settings={"worker_direct": True}).start()
    assert one.script("found = outcome(add.delay(1, 2))") == ["SUCCESS", 3]
    (record,) = one.log_records("adapter warning")
    assert "worker_direct is ignored" in record["warning"]


@pytest.mark.parametrize("option", ["global_keyprefix", "queue_name_prefix"])
def test_a_prefix_is_an_error_until_the_file_sets_a_namespace(project, fresh_server, option):
    one = project(settings=options(**{option: "staging:"}), redis_url=fresh_server.url)
    one.write_config({"namespace": None})
    for command in ("check", "run"):
        ended = one.run_command(command)
        assert ended.returncode == 78
        assert f"{option} does not apply" in ended.stdout + ended.stderr
    errors = one.script("found = error_of(add.delay, 1, 2), error_of(app.control.purge)")
    assert [error.startswith("ConfigError") and "`namespace: " in error for error in errors] == [True] * 2
    with redis.Redis.from_url(fresh_server.url) as server:
        assert server.xlen("chronos:{celery}:stream") == 0
        one.write_config({"namespace": "chronos"})
        assert [warning for warning in one.check_warnings() if option in warning] == []
        one.script("add.delay(1, 2)")
        assert server.xlen("chronos:{celery}:stream") == 1


def test_a_producer_with_a_prefix_but_without_the_file_sends_nothing(project, fresh_server):
    one = project(settings=options(global_keyprefix="staging:"), env={"CHRONOSD_REDIS_URL": fresh_server.url})
    one.config_path.unlink()
    assert "global_keyprefix does not apply" in one.script("found = error_of(add.delay, 1, 2)")


def test_an_application_s_control_command_has_a_warning_and_raises_unless_it_is_dropped(project):
    more = """
        from celery.worker.control import control_command

        @control_command()
        def refresh(state): ...

        @control_command()
        def flush(state): ...
    """
    one = project(more=more, settings=options(dropped_commands=["refresh"]))
    assert "control commands raise NotSupported: flush;" in one.run_command("check").stderr
    dropped, *errors = one.script("""
        send = app.control.broadcast
        found = error_of(send, "refresh"), error_of(send, "refresh", reply=True), error_of(send, "flush")
    """)
    assert dropped is None
    assert [error.partition(":")[0] for error in errors] == ["NotSupported"] * 2
