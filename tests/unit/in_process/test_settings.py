"""The keywords of `Worker`."""

import re
from datetime import timedelta
from pathlib import Path

import pytest

from chronosd import ConfigError, Worker, handler
from chronosd.in_process import settings

URL = "redis://127.0.0.1:1/0"


@handler("settings:mail", queue="mail", every="1h")
def mail() -> None:
    pass


@handler("settings:other")
def other() -> None:
    pass


other.schedule("nightly", cron="0 3 * * *", queue="night")


def set_up() -> None:
    pass


def config_of(*functions, **keys):
    return settings.of_keywords(settings.declarations_of(functions), {"redis": URL, **keys})


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "chronos.yaml"
    path.write_text("redis: ${NOT_SET_ANYWHERE}\nqueues: [a]\nhandlers: [app]\nconcurrency: 3\ntimeout: 5s\n")
    return path


def test_queues_default_to_those_of_the_functions_and_redis_to_the_variable(monkeypatch) -> None:
    monkeypatch.setenv("CHRONOSD_REDIS_URL", URL)
    config = settings.of_keywords(settings.declarations_of([mail, other]), {})
    assert (list(config.queues), config.redis.url, config.pythonpath) == (
        ["mail", "default", "night"],
        URL,
        (),
    )
    monkeypatch.delenv("CHRONOSD_REDIS_URL")
    with pytest.raises(ConfigError, match=r"pass redis=URL, or set \$CHRONOSD_REDIS_URL"):
        Worker([mail])


def test_a_schedule_adds_no_queue_that_it_does_not_use() -> None:
    assert list(config_of(mail).queues) == ["mail"]


def test_keywords_take_python_values_and_no_variables(tmp_path: Path) -> None:
    url = "redis://:a$$b${HOME}@127.0.0.1:1/0"
    config = config_of(mail, redis=url, timeout=timedelta(minutes=2), pythonpath=(tmp_path,), setup=set_up)
    assert (config.redis.url, config.timeout, config.pythonpath) == (url, 120, (str(tmp_path),))
    assert config.setup == f"{__name__}:set_up"


def test_keywords_may_override_and_schedule_the_kinds_of_the_functions() -> None:
    schedules = {"nightly": {"kind": "settings:mail", "cron": "0 3 * * *", "queue": "mail"}}
    config = config_of(mail, handlers={"settings:mail": {"timeout": "5s"}}, schedules=schedules)
    assert config.handlers["settings:mail"].timeout == 5


@pytest.mark.parametrize(
    ("functions", "keys", "message"),
    [
        ([mail], {"concurency": 2}, 'concurency: unknown key "concurency"; did you mean "concurrency"?'),
        ([mail], {"concurrency": 0}, "concurrency: must be at least 1"),
        ([mail], {"queues": {"mail": {"weight": -1}}}, "queues.mail.weight: must be at least 1"),
        ([mail], {"redis": object()}, "redis: expected a string, a number"),
        ([mail], {"setup": lambda: None}, "setup: expected a module-level function"),
        ([mail], {"workers": 4}, "workers: has no effect in the application's process: each pool has one"),
        ([mail], {"http": {"listen": "127.0.0.1:1"}}, "http: has no effect"),
        ([mail], {"log": {"level": "debug"}}, "log: has no effect"),
        ([mail], {"pools": {"p": {"queues": ["mail"], "recycle": {}}}}, "pools.p.recycle: has no effect"),
        ([], {}, "no handlers"),
        ([], {"handlers": [mail]}, "handlers[0]: pass functions as the first argument"),
        ([set_up], {}, "expected a @handler function, got <function set_up"),
        (mail, {}, "expected a list of functions"),
        (
            "chronos.yaml",
            {},
            "expected a list of functions, got 'chronos.yaml'; write Worker([function]), or",
        ),
    ],
)
def test_a_mistake_is_rejected_at_once(functions, keys, message: str) -> None:
    with pytest.raises(ConfigError, match="^" + re.escape(f"Worker: {message}")):
        Worker(functions, **{"redis": URL, **keys})


def test_keywords_replace_the_keys_of_a_file_with_their_problems(file: Path) -> None:
    config = settings.of_file(file, {"redis": URL, "concurrency": 7, "workers": 1, "http": None})
    assert (config.redis.url, config.concurrency, config.timeout, config.path) == (URL, 7, 5, file)


def test_problems_of_a_file_keep_their_lines_beside_those_of_keywords(file: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        Worker.from_config(file, concurrency="many")
    assert [problem.split(": ")[:2] for problem in raised.value.problems] == [
        ["Worker", "concurrency"],
        [f"{file}:1:1", "redis"],
    ]


def test_other_schedules_than_those_of_the_file_have_another_origin(file: Path) -> None:
    def origin(cron: str) -> Path:
        return settings.of_file(
            file, {"redis": URL, "schedules": {"s": {"kind": "k", "cron": cron, "queue": "a"}}}
        ).path

    assert file != origin("0 3 * * *") == origin("0 4 * * *")
    assert settings.of_file(file, {"redis": URL, "handlers": ["another"]}).path != file
    assert config_of(mail).path != config_of(other).path


@pytest.mark.parametrize("text", ["save $5", "$$", "${HOME}", "${"])
def test_a_dollar_sign_in_a_keyword_has_no_meaning(text) -> None:
    args = {text: [text, 1e-07, 1e22]}
    config = config_of(mail, schedules={text: {"kind": text, "every": "1h", "queue": "mail", "args": args}})
    assert (config.schedules[text].kind, config.schedules[text].args) == (text, args)
