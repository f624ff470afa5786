"""The tasks of schedules and of ``on_dead_letter`` have the options of their kinds, whoever enqueues them."""

import signal

from chronosd import Group, Inspector
from chronosd.broker.message import decode
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    from chronosd import Kind

    @Kind("sync", max_retry=0, unique="1h", retention="2h", discard=True).handler
    async def sync(task): ...

    @Kind("alert", max_retry=3).handler
    async def alert(task): ...

    @Kind("fail").handler
    async def fail(task):
        raise ValueError
"""
CONFIG = {"handlers": ["handlers"], "queues": {"default": 1, "held": 1}}


def messages(redis, namespace, queue):
    """The pending tasks of a queue."""
    prefix = f"{namespace}:{{{queue}}}:".encode()
    entries = redis.xrange(prefix + b"stream")
    return [decode(redis.hget(prefix + b"t:" + fields[b"task_id"], "msg")) for _, fields in entries]


def options(message):
    return message.max_retry, message.retention, message.no_archive, bool(message.unique_key)


def test_schedules_follow_their_kind_unless_the_file_overrides_it(daemon, redis, namespace, client):
    redis.sadd(f"{namespace}:paused", "default", "held")
    plain = {"every": "1s", "kind": "sync", "args": {"b": 1, "a": 2}}
    own = plain | {"queue": "held", "max_retry": 7, "unique": False, "retention": 0, "discard": False}
    one = daemon(config=CONFIG | {"schedules": {"plain": plain, "own": own}}, handlers=HANDLERS).start()
    wait_until(lambda: len(messages(redis, namespace, "held")) >= 3)
    assert {options(found) for found in messages(redis, namespace, "held")} == {(7, 0, False, False)}
    (only,) = messages(redis, namespace, "default")
    assert (options(only), only.payload) == ((0, 7200, True, True), b'{"b":1,"a":2}')
    assert "is unique" in one.run_command("schedule", "run", "plain").stderr

    one.write_handlers(HANDLERS.replace('max_retry=0, unique="1h"', "max_retry=2"))
    one.send(signal.SIGHUP)
    wait_until(lambda: len(messages(redis, namespace, "default")) > 1)
    assert options(messages(redis, namespace, "default")[1]) == (2, 7200, True, False)


def test_on_dead_letter_follows_a_callback_whoever_removes_the_member(
    daemon, redis, redis_url, namespace, client
):
    redis.sadd(f"{namespace}:paused", "held")
    hook = {"on_dead_letter": {"kind": "alert", "queue": "held"}}
    one = daemon(config=CONFIG | hook, handlers=HANDLERS).start()
    client.enqueue("fail", max_retry=0)
    wait_until(lambda: messages(redis, namespace, "held"))
    wait_until(lambda: b"max_retry" in (redis.hget(f"{namespace}:on_dead_letter", "default") or b""))
    one.stop()

    group = Group().add("fail", queue="unserved").on_complete("fail")
    with (
        Inspector(redis_url, namespace=namespace, timeout=LONG_S) as bare,
        Inspector.from_config(one.config_path, timeout=LONG_S) as configured,
    ):
        for remove in (client.cancel, bare.delete_task, configured.cancel, lambda _: bare.purge("unserved")):
            info = client.enqueue_group(group)
            remove(info.members[0].id)
            assert info.callback_id.encode() in messages(redis, namespace, "held")[-1].payload
    assert [(found.kind, found.max_retry) for found in messages(redis, namespace, "held")] == [
        ("alert", 3)
    ] * 5

    one.write_config(CONFIG)
    one.start()
    wait_until(lambda: not redis.exists(f"{namespace}:on_dead_letter"))
