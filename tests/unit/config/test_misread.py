"""A value that would be read as something else than it seems keeps a daemon from starting."""

import pytest

from chronosd import Client, Worker
from chronosd.config.load import load_for_client
from chronosd.errors import ConfigError
from chronosd.ipc import control_client
from tests.support.rigs.config_text import MINIMAL, problems, read

ARGS = "schedules: {s: {kind: k, every: 1h, args: %s}}"
FORM = "http: {listen: '127.0.0.1:0', console: true, enqueue: {k: {args: %s}}}"


@pytest.mark.parametrize(
    ("line", "typed", "clear", "said"),
    [
        ("janitor: {archived_retention: %s}", "3", "3s", "3 means seconds; write the unit, as in 3d or 3s"),
        ("janitor: {archived_retention: %s}", "'${DAYS}'", "0", "30 means seconds"),
        ("janitor: {archived_retention: %s}", "6m", "6min", "minutes or months; write 6min or 180d"),
        ("history: {keep: %s}", "30", "30s", "keep: 30 means seconds"),
        ("history: {keep: %s}", "1 m", "1h30m", "write 1min or 30d"),
        ("schedules: {s: {kind: k, every: 1h, retention: %s}}", "7", "7d", "7 means seconds"),
        ("janitor: {max_memory: %s}", "192", "192MiB", "max_memory: 192 means bytes"),
        ("forward_interval: %s", "100", "0.1", "as in 100ms"),
        ("recycle: {max_memory: %s}", "512", "536870912", "512 bytes is too low"),
        ("pools: {a: {queues: [default], recycle: {max_memory: %s}}}", "512", "1MiB", "512 bytes is too low"),
        ("max_payload: %s", "1000", "1000B", "as in 1000KiB or 1000B"),
        ("schedules: {s: {kind: k, every: 1h, key: %s}}", "007", "'007'", "007 is read as 7"),
        ("namespace: %s", "shop-$STAGE", "$$STAGE-${DAYS}", "write ${STAGE}"),
        ("redis: redis://:%s@h", "pa$secret", "pa$$secret", "$NAME is not expanded; write ${NAME}"),
        ("schedules: {%s: {kind: k, every: 1h}}", "$APP", "$$APP", "write ${APP}"),
        (ARGS, "{dry_run: no}", "{a: 'no', b: false, c: $D}", "args.dry_run: no is a string"),
        (ARGS, "{zip: 01234}", "{a: '01234', b: 0, c: 0.5, d: -3}", "01234 is read as the number 1234"),
        (ARGS, "{python: 3.10}", "{a: '3.10', b: 3.1, c: 5.0}", 'write 3.1, or "3.10"'),
        (ARGS, "{commit: 12e3}", "{a: 1e-5, b: 0.00001, c: 12000.0}", "is read as the number 12000.0"),
        (ARGS, "{to: [+4930123456]}", "['+4930123456']", "args.to[0]: +4930123456 is read as the number"),
        (ARGS, "{days:30}", "{days: 30, 'a:b': null}", "is a key without a value"),
        (ARGS, "days:30", "https://example.com", "is a string"),
        (ARGS, "'{\"days\": 30}'", "!!str '{\"days\": 30}'", "remove the quotes"),
        (ARGS, "{a: None}", "{a: null}", "write null"),
        (ARGS, "{a: 10_000}", "{a: 10000}", "write 10000"),
        (FORM, "{zip: 01234}", "{zip: '01234', price: $USD}", "01234 is read as the number 1234"),
    ],
)
def test_an_ambiguous_spelling_is_one_error_and_a_clear_one_none(line, typed, clear, said):
    (problem,) = problems(MINIMAL + line % typed, DAYS="30")
    assert problem.startswith("chronos.yaml:3:")
    assert said in problem
    read(MINIMAL + line % clear, DAYS="30")


def test_it_is_reported_together_with_other_mistakes_and_only_once():
    found = problems(MINIMAL + "history: {keep: 3}\nworkers: $N\n")
    assert [problem.split(": ")[1] for problem in found] == ["history.keep", "workers"]


def test_producers_and_commands_still_reach_a_daemon_that_runs_with_the_file(tmp_path, caplog):
    file = tmp_path / "chronos.yaml"
    file.write_text(MINIMAL + "namespace: shop-$STAGE\n" + ARGS % "{zip: 01234}")
    config, ignored = load_for_client(file)
    assert (config.namespace, config.schedules["s"].args, len(ignored)) == ("shop-$STAGE", {"zip": 1234}, 2)
    assert control_client._located(file).namespace == "shop-$STAGE"
    Client.from_config(file).close()
    assert "a daemon would not start" in caplog.text


def test_values_from_python_mean_what_they_say():
    Worker(handlers={"k": "builtins:id"}, redis="redis://:a$b@h", janitor={"archived_retention": 3})


@pytest.mark.parametrize(
    "line", ["redis: redis://h/%s", "redis: {url: 'redis://h/%s'}", "namespace: shop-%s"]
)
@pytest.mark.parametrize("value", ["", "\n"])
def test_an_empty_variable_in_the_address_is_an_error_unless_it_is_allowed(line, value):
    (problem,) = problems(MINIMAL + line % "${DB}", DB=value)
    assert problem.endswith("the environment variable DB is empty; set it, or write ${DB:-} to allow that")
    read(MINIMAL + line % "${DB:-}", DB=value)


def test_a_producer_with_an_empty_variable_does_not_write_to_database_0(tmp_path, monkeypatch):
    monkeypatch.setenv("DB", "")
    (file := tmp_path / "chronos.yaml").write_text(MINIMAL + "redis: redis://h/${DB}")
    with pytest.raises(ConfigError, match="DB is empty"):
        Client.from_config(file)


def test_a_file_without_a_server_must_not_ignore_the_variable():
    (problem,) = problems(MINIMAL, CHRONOSD_REDIS_URL="redis://x")
    for advice, url in zip(problem.split("`")[1::2], ["redis://x", "redis://127.0.0.1:6379/0"], strict=True):
        assert read(MINIMAL + advice, CHRONOSD_REDIS_URL="redis://x").redis.url == url
