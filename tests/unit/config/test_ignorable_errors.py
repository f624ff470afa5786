"""The mistakes in chronos.yaml that clients and commands ignore, and those that they must not."""

from pathlib import Path

import pytest

from chronosd.config.load import load, load_for_client
from chronosd.errors import ConfigError

VALID = {"redis": "redis://db/1", "namespace": "shop", "queues": "[mail]", "handlers": "{send: 'm:f'}"}


def write(folder: Path, lines: str, without: str = "") -> Path:
    """A valid file in which *lines* are added, or replace the line of their first key."""
    dropped = (without, lines.partition(":")[0])
    file = folder / "chronos.yaml"
    file.write_text(
        "".join(f"{key}: {value}\n" for key, value in VALID.items() if key not in dropped) + lines
    )
    return file


@pytest.mark.parametrize(
    "mistake",
    [
        "wokers: 3",
        "retries: 3",
        "future_key: on",
        "workers: many",
        "workers: 1\nworkers: 2",
        "heartbeat_interval: 1h",
        "http: {listen: '${CHRONOSD_NOT_SET}'}",
        "http: {lisen: 80}",
        "middleware: [1, 2]",
        "pools: {big: {queues: [1, 2]}}",
        "queues: {mail: {wieght: 2, rate_limit: fast}}",
        "queues: {mail: heavy}",
        "handlers: {send: {import: 'm:f', timout: 3s}}",
        "handlers: {send: 3}",
    ],
)
def test_a_mistake_in_a_key_of_the_daemon_is_reported_and_ignored(mistake: str, tmp_path: Path) -> None:
    file = write(tmp_path, mistake)
    config, ignored = load_for_client(file)
    assert (config.redis.url, config.namespace) == ("redis://db/1", "shop")
    assert (list(config.queues), config.all_kinds) == (["mail"], ("send",))
    with pytest.raises(ConfigError) as for_a_daemon:
        load(file)
    assert tuple(ignored) == for_a_daemon.value.problems


@pytest.mark.parametrize("default", ["redis", "namespace"])
def test_a_typo_is_also_ignored_in_a_file_that_relies_on_a_default(default: str, tmp_path: Path) -> None:
    _, ignored = load_for_client(write(tmp_path, "wokers: auto", without=default))
    assert len(ignored) == 1


@pytest.mark.parametrize(
    ("mistake", "without"),
    [
        ("redsi: redis://db/1", "redis"),
        ("redsi: redis://db/2", ""),
        ("broker: redis://db/1", "redis"),
        ("redis: {ulr: 'redis://db/1'}", ""),
        ("redis: ${CHRONOSD_NOT_SET}", ""),
        ("password_file: secret", ""),
        ("namspace: shop", "namespace"),
        ("NAMESPACE: shop", "namespace"),
        ("names: shop", "namespace"),
        ("prefix: shop", "namespace"),
        ("log:\n  namespace: shop", "namespace"),
        ("namespace: a\nnamespace: b", ""),
        ("declaratons: true", ""),
        ("max_payload: big", ""),
        ("qeues: [mail]", "queues"),
        ("queues: []", ""),
        ("queues: {mail: {rate_limt: 1/s}, mail.high: 9}", ""),
        ("redis: {credential_provider: 'm:f'}\npythonpath: 3", ""),
        ("<<: 3", ""),
        ("workers: [", ""),
    ],
)
def test_a_mistake_that_may_misdirect_tasks_is_an_error(mistake: str, without: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        load_for_client(write(tmp_path, mistake, without))


def test_a_command_can_require_more_keys(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        load_for_client(write(tmp_path, "http: {lisen: 80}"), needs=["http"])


def test_a_task_with_a_mistake_is_omitted_instead_of_getting_a_default(tmp_path: Path) -> None:
    lines = (
        "schedules: {a: {kind: send, every: 1h, qeue: mail}, ab: {kind: send, every: 2h}, c: {kind: send}}"
    )
    config, _ = load_for_client(write(tmp_path, lines))
    assert list(config.schedules) == ["ab"]
    config, _ = load_for_client(write(tmp_path, "on_dead_letter: {kind: send, qeue: mail}"))
    assert config.on_dead_letter is None
