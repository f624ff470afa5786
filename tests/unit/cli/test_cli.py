"""The command line without a server: help, usage errors, exit codes, and what is imported when."""

import subprocess
import sys
import time
from pathlib import Path

import click
import pytest

from chronosd.cli.commands import COMMANDS, SECTIONS
from chronosd.cli.commands import chronosd as chronosd_group
from chronosd.cli.control import only_task, reload_line
from chronosd.cli.main import main
from chronosd.cli.toolkit.failure import explain
from chronosd.cli.toolkit.group import Group
from chronosd.errors import BrokerRefused, BrokerUnavailable

CLOSED_PORT_URL = "redis://127.0.0.1:1/0"


@pytest.fixture(autouse=True)
def _nowhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CHRONOSD_CONFIG", raising=False)


def error_line(capsys: pytest.CaptureFixture[str]) -> str:
    """The one line on stderr; nothing else may have been printed."""
    out, err = capsys.readouterr()
    assert out == ""
    (line,) = err.splitlines()
    return line


def test_the_version_is_the_packages(capsys: pytest.CaptureFixture[str]) -> None:
    import chronosd

    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"chronosd {chronosd.__version__}\n"


@pytest.mark.parametrize("words", [["--help"], ["-h"]])
def test_the_help_lists_every_command_and_the_exit_codes(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 0
    out = capsys.readouterr().out
    for name in COMMANDS:
        assert f"\n  {name} " in out
    assert "78 configuration" in out


@pytest.mark.integration
@pytest.mark.parametrize(
    "words", [["run"], ["check"], ["init"], ["enqueue"], ["queue", "ls"], ["task", "ls"], ["task", "show"]]
)
def test_the_help_of_a_command_has_an_example_that_calls_it(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    script = "import sys; from chronosd.cli.main import main; sys.exit(main(sys.argv[1:]))"
    # in a process of its own: `run` catches signals before it looks at its options
    done = subprocess.run(
        [sys.executable, "-c", script, *words, "--help"], capture_output=True, text=True, check=True
    )
    assert f"      chronosd {' '.join(words)}".replace("      ", "  ") in done.stdout


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ([], "enqueue"),
        (["queue"], "ls"),
        (["task"], "show"),
        (["schedule"], "ls"),
        (["workflow"], "show"),
        (["outbox"], "ddl"),
    ],
)
def test_a_group_without_a_command_lists_its_commands(
    words: list[str], named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert f"\n  {named} " in err


@pytest.mark.parametrize("group", ["queue", "task", "schedule"])
def test_the_commands_of_a_group_are_said_in_whole_sentences(
    group: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([group, "--help"]) == 0
    listed = capsys.readouterr().out.partition("Commands:\n")[2].splitlines()
    assert listed
    assert all(line.endswith(".") and not line.endswith("...") for line in listed)


def test_a_mistyped_command_is_one_line_with_the_nearest_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["enque"]) == 2
    assert (
        error_line(capsys) == "chronosd: no command 'enque' (did you mean 'enqueue'?); see `chronosd --help`"
    )


def test_every_group_has_the_class_that_evens_out_the_versions_of_click() -> None:
    commands = [chronosd_group.get_command(click.Context(chronosd_group), name) for name in COMMANDS]
    groups = [command for command in commands if isinstance(command, click.Group)]
    assert groups
    assert [group.name for group in groups if not isinstance(group, Group)] == []


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["queue", "pase"], "no such command 'pase' (did you mean 'pause'?)"),
        (["task", "shw"], "no such command 'shw' (did you mean 'show'?)"),
        (["queue", "xyz"], "no such command 'xyz'"),
        (["queue", "--", "-x"], "no such command '-x'"),
        (["status", "--jso"], "no such option '--jso' (did you mean '--json'?)"),
        (["status", "-Z"], "no such option '-Z'"),
    ],
)
def test_an_unknown_word_has_the_same_error_with_every_version_of_click(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    assert error_line(capsys) == f"chronosd {words[0]}: {said}; see `chronosd {words[0]} --help`"


@pytest.mark.integration
def test_the_completion_script_is_printed_with_a_warning_where_bash_is_too_old(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bash").write_text("#!/bin/sh\necho 3.2.57\n")
    (tmp_path / "bash").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["completion", "bash"]) == 0
    out, err = capsys.readouterr()
    assert "_CHRONOSD_COMPLETE=bash_complete" in out
    assert "older than 4.4" in err


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["enqueue"], "missing argument 'KIND'"),
        (["enqueue", "k", "--nope"], "no such option"),
        (
            ["enqueue", "k", "--in", "1s", "--at", "0", "--redis", CLOSED_PORT_URL],
            "--in and --at cannot be combined",
        ),
        (
            ["enqueue", "k", "--id", "x", "--count", "2", "--redis", CLOSED_PORT_URL],
            "--id and --count cannot be combined",
        ),
        (["enqueue", "k", "--max-retry", "many"], "'many' is not a whole number"),
        (["enqueue", "k", "--max-retry", "-1"], "-1 is not in the range x>=0"),
        (["enqueue", "", "--redis", CLOSED_PORT_URL], "KIND must not be empty"),
        (["check", "--timeout", "0"], "0.0 is not in the range x>0"),
        (["scale", "many"], "'many' is not a whole number"),
        (["task", "ls", "default", "running"], "'running' is not one of"),
        (
            ["task", "show", "a", "b", "c", "--redis", CLOSED_PORT_URL],
            "expected ID or QUEUE ID, got 3 arguments",
        ),
        (["demo", "--tasks", "10"], "not in the range"),
    ],
)
def test_wrong_usage_is_one_line_and_exit_code_2(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    assert said.lower() in error_line(capsys).lower()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["enqueue", "k", "{to: 1}"], "the arguments are not valid JSON"),
        (["enqueue", "k", "{'to': 'a@b.c'}"], 'strings need double quotes: \'{"to": "a@b.c"}\''),
        (["enqueue", "k", "[" * 100_000], "nested too deeply"),
        (["enqueue", "k", "[NaN]"], "args[0]: nan"),
        (["enqueue", "k", "[18446744073709551616]"], "64"),
        (["enqueue", "k", "--in", "soon"], "--in must be a duration"),
        (["enqueue", "k", "--in", "-5s"], "--in must not be negative"),
        (["enqueue", "k", "--delay=-5s"], "--in must not be negative"),
        (["enqueue", "k", "--at", "tomorrow"], "--at must be a time such as"),
        (
            ["enqueue", "k", "--at", "2026-03-01T09:00:00"],
            "--at needs a time zone, such as 2026-03-01T09:00:00+01:00",
        ),
        (["enqueue", "k", ""], "the arguments are empty; for a task without arguments, omit JSON"),
        (["enqueue", "k", "--retention", "-1s"], "must not be negative"),
        (["enqueue", "k", "--queue", "a b"], "queue"),
        (["enqueue", "k\n", "{}"], "control characters"),
    ],
)
def test_what_cannot_be_enqueued_is_one_line_and_exit_code_2_before_redis_is_asked(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    # The declared options can decide whether a task is valid, so the command would read them first.
    assert main([*words, "--redis", CLOSED_PORT_URL, "--no-declarations"]) == 2
    assert said in error_line(capsys)


@pytest.mark.integration
@pytest.mark.parametrize(
    "words", [["enqueue", "k"], ["queue", "ls"], ["task", "ls", "default", "pending"], ["task", "show", "x"]]
)
def test_without_redis_every_command_says_so_in_one_line_and_exits_with_3(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*words, "--redis", CLOSED_PORT_URL]) == 3
    assert "127.0.0.1:1" in error_line(capsys)


@pytest.mark.parametrize("words", [["check"], ["enqueue", "k"], ["queue", "ls"], ["task", "show", "x"]])
def test_without_a_configuration_every_command_says_how_to_name_one(
    words: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chronosd.config.paths.SYSTEM_CONFIG", Path("nowhere.yaml"))
    assert main(words) == 78
    assert "-c FILE" in error_line(capsys)


@pytest.mark.parametrize("words", [["check"], ["enqueue", "k"], ["queue", "ls"]])
def test_a_configuration_that_is_not_there_is_named(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*words, "-c", "nope.yaml"]) == 78
    assert error_line(capsys) == "nope.yaml: cannot be read: No such file or directory"


def test_every_problem_of_a_configuration_is_a_line_of_its_own(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "chronos.yaml").write_text("queues: {low: 0}\nhandlers: {}\nnamspace: x\n")
    assert main(["queue", "ls"]) == 78
    out, err = capsys.readouterr()
    assert out == ""
    assert len(err.splitlines()) == 3
    assert all(line.startswith("chronos.yaml:") for line in err.splitlines())


@pytest.mark.integration
def test_an_embedded_server_that_does_not_run_is_explained(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "chronos.yaml").write_text("redis: embedded://\nqueues: [a]\nhandlers: {k: 'm:f'}\n")
    assert main(["queue", "ls"]) == 3
    assert "only while `chronosd run` does" in error_line(capsys)


def modules_after(statement: str) -> set[str]:
    """What is imported once ``statement`` has run in a fresh interpreter."""
    script = f"import sys\n{statement}\nprint('\\n'.join(sys.modules))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    return set(done.stdout.split("\n"))


@pytest.mark.integration
def test_nothing_of_weight_is_imported_before_signals_are_caught() -> None:
    started = modules_after("import chronosd.cli.main")
    assert {"click", "redis", "pydantic", "chronosd.errors"}.isdisjoint(started)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "most_if_lazy", "most_if_eager"),
    [("Client", 55, 93), ("AsyncClient", 55, 93), ("handler", 40, 101)],
)
def test_a_producer_imports_only_what_it_needs(name, most_if_lazy, most_if_eager):
    """Every web process pays for these imports. Only our own modules are counted: the number of the
    standard library's depends on the version of Python."""
    most = most_if_lazy if sys.version_info >= (3, 15) else most_if_eager  # 3.14 ignores __lazy_modules__
    loaded = modules_after(f"from chronosd import {name}")
    assert {"pydantic", "yaml", "click", "chronosd.inspector", "chronosd.config.schema"}.isdisjoint(loaded)
    assert len([module for module in loaded if module.startswith("chronosd")]) <= most


@pytest.mark.integration
@pytest.mark.parametrize(("command", "is_postponed"), [("queue", True), ("run", False)])
def test_a_command_postpones_only_its_first_collection_and_the_daemon_none(
    command: str, is_postponed: bool
) -> None:
    script = f"""
import gc, sys
from chronosd.cli.main import main
usual = gc.get_threshold()
sys.argv = ["chronosd", {command!r}, "--help"]
assert main() == 0
assert (gc.get_threshold() != usual) is {is_postponed}
kept = [[] for _ in range(300_000)]
assert gc.get_threshold() == usual
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.integration
def test_a_command_that_reads_no_file_does_not_import_the_schema() -> None:
    call = f"from chronosd.cli.main import main; main(['queue', 'ls', '--redis', '{CLOSED_PORT_URL}'])"
    assert "pydantic" not in modules_after(call)


@pytest.mark.integration
def test_the_help_imports_no_command() -> None:
    loaded = modules_after("from chronosd.cli.main import main; main(['--help'])")
    assert loaded.isdisjoint(
        f"chronosd.cli.{listing.path.partition(':')[0]}" for listing in COMMANDS.values()
    )


@pytest.mark.integration
def test_a_celery_producer_imports_nothing_of_the_worker() -> None:
    assert {"chronosd.worker", "chronosd.ipc"}.isdisjoint(modules_after("import chronosd.contrib.celery"))


@pytest.mark.integration
def test_enqueue_imports_nothing_of_the_daemon() -> None:
    call = f"from chronosd.cli.main import main; main(['enqueue', 'k', '--redis', '{CLOSED_PORT_URL}'])"
    started = modules_after(call)
    assert "chronosd.client" in started
    heavy = {"uvloop", "rich", "psutil", "yaml", "chronosd.supervisor.main", "chronosd.worker.process.main"}
    # redis-py imports OpenTelemetry's SDK if it is installed, and with it psutil
    assert heavy.isdisjoint(started - modules_after("import redis"))


@pytest.mark.parametrize(
    ("refusal", "said"),
    [
        (
            "OOM command not allowed.",
            "OOM command not allowed; Redis is out of memory; run `chronosd doctor` for a remedy",
        ),
        (
            "NOPERM no permissions to run 'xadd'",
            "run `chronosd doctor` to list the permissions that the Redis user lacks",
        ),
        ("NOAUTH Authentication required.", "redis.password_file"),
        ("WRONGTYPE Operation against a key", "WRONGTYPE Operation against a key"),
    ],
)
def test_what_redis_refuses_is_told_with_what_helps(refusal: str, said: str) -> None:
    assert said in explain(BrokerRefused(refusal))


def test_a_command_that_reached_a_replica_says_so() -> None:
    """The reply of Redis stood alone, and did not say what to do."""
    text = explain(BrokerUnavailable("READONLY You can't write against a read only replica."))
    assert text.endswith("replica; this server is a replica; run `chronosd doctor` to find its primary")


@pytest.mark.parametrize("url", ["localhost:6379", "http://localhost"])
def test_a_url_of_another_form_is_answered_with_the_form(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["queue", "ls", "--redis", url]) == 78
    forms = "redis://, rediss://, redis+sentinel://, redis+cluster://, unix:// or embedded://"
    assert f"must begin with {forms}, such as redis://127.0.0.1:6379/0" in error_line(capsys)


def test_a_fault_of_ours_is_a_traceback_without_passwords(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fault(config_file: object) -> None:
        raise ZeroDivisionError("redis://u:hunter2@h")

    monkeypatch.setattr("chronosd.config.paths.find_config", fault)
    assert main(["queue", "ls"]) == 1
    said = capsys.readouterr().err
    assert said.startswith("Traceback (most recent call last):\n")
    assert said.endswith("ZeroDivisionError: redis://u:***@h\n")


@pytest.mark.integration
@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_every_shell_has_its_completion_and_asks_with_the_variable_that_is_heard(
    shell: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["completion", shell]) == 0
    out = capsys.readouterr().out
    assert f"_CHRONOSD_COMPLETE={shell}_complete" in out


def test_completion_describes_a_command_as_the_help_does(capsys, monkeypatch):
    monkeypatch.setenv("_CHRONOSD_COMPLETE", "zsh_complete")
    monkeypatch.setenv("COMP_WORDS", "chronosd comp")
    monkeypatch.setenv("COMP_CWORD", "1")
    assert main() == 0
    assert capsys.readouterr().out == "plain\ncompletion\nPrint a script for shell completion.\n"


def test_a_shell_is_told_commands_options_and_states(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def completed(words: str) -> list[str]:
        monkeypatch.setenv("_CHRONOSD_COMPLETE", "bash_complete")
        monkeypatch.setenv("COMP_WORDS", f"chronosd {words}")
        monkeypatch.setenv("COMP_CWORD", str(words.count(" ") + 1))
        assert main() == 0
        return capsys.readouterr().out.split()

    assert completed("do") == ["plain,doctor"]
    assert {"plain,ls", "plain,show", "plain,cancel"} <= set(completed("task "))
    assert completed("task ls default arch") == ["plain,archived"]
    assert "plain,--deep" in completed("doctor --")
    assert completed("help se") == ["plain,security"]
    assert completed("help queue pa") == ["plain,pause"]
    assert completed("task ls ") == [], "there is no file"
    Path("chronos.yaml").write_text(
        "queues: [mail, reports]\nhandlers: {mail:send: 'm:f', mail:bounce: 'm:g'}\n"
    )
    assert completed("task ls ") == ["plain,mail", "plain,reports"]
    assert completed("queue show re") == ["plain,reports"]
    assert completed("enqueue mail:s") == ["plain,mail:send"]
    assert completed("enqueue mail:send --queue m") == ["plain,mail"]
    Path("chronos.yaml").write_text("queues: {\n")
    assert completed("task ls ") == [], "nor is one that cannot be read told of"


def test_the_help_teaches_the_commands_in_groups(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    out = capsys.readouterr().out
    for title, commands in SECTIONS.items():
        _, _, section = out.partition(f"\n{title}:\n")
        for name in commands:
            assert f"  {name} " in section.partition("\n\n")[0]


@pytest.mark.parametrize("interval", ["0", "10ms", "2h", "soon"])
def test_an_interval_of_top_that_makes_no_sense_is_refused(
    interval: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["top", "--interval", interval, "--redis", CLOSED_PORT_URL]) == 2
    assert "--interval" in error_line(capsys)


def test_the_stack_of_one_task_is_that_of_its_worker_if_the_event_loop_cannot_tell_them_apart() -> None:
    waiting = {"tasks": [{"id": "a"}, {"id": "b"}], "stack": "Stack\n\nTask a of kind k\n\nTask b of kind k"}
    blocked = {"tasks": [{"id": "c"}, {"id": "d"}], "stack": "Stack\n  in c"}
    assert only_task([waiting, blocked], "b") == {"tasks": [{"id": "b"}], "stack": "Task b of kind k"}
    assert only_task([waiting, blocked], "c") == {"tasks": [{"id": "c"}], "stack": "Stack\n  in c"}
    with pytest.raises(click.ClickException, match="chronosd task show e"):
        only_task([waiting, blocked], "e")


def test_status_says_when_the_last_reload_failed() -> None:
    """It said how long the reload had taken, but not whether that was tonight or last week."""
    assert (
        reload_line({"ok": False, "at": time.time() - 7200, "took_s": 0.087}) == "FAILED 2h ago, after 87ms"
    )
