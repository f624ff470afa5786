"""The life of a template: which code its workers run, and what happens when it fails."""

import os
import shutil
import signal

import pytest

from tests.support.daemons.linked_releases import call, daemon_in, deploy
from tests.support.processes import wait_gone
from tests.support.waiting import LONG_S, wait_until

DELETED = "the running release has been deleted; new workers import the code that is deployed now"

HELD_IN_FORK = """
    def hold():
        if os.path.exists("hold"):
            os.remove("hold")
            ledger.write("held", "-")
            while not os.path.exists("go"):
                time.sleep(0.01)

    os.register_at_fork({}=hold)

    def probe(task):
        return 1
"""


def kill_workers(one):
    pids = one.worker_pids()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_gone(pids)


def test_all_pools_share_one_import_until_a_reload_or_a_restart(preloaded):
    pools = {"heavy": {"queues": ["ocr"], "workers": 2, "concurrency": 1}}
    app = preloaded(workers=9, queues=["default", "ocr"], pools=pools)
    one = app.daemon.start()
    template = app.template()
    assert f"pid {template}, revision 1, ready" in one.run_command("status").stdout
    app.write("def probe(task): return 2")
    kill_workers(one)
    assert app.call("probe") == app.result(app.enqueue("probe", queue="ocr")) == 1
    assert [entry.pid for entry in one.ledger.entries("import")] == [template]
    assert one.ask("restart", wait=True)["ok"]
    template = app.template(other_than=template)
    assert (app.call("probe"), len(app.notes("import"))) == (2, 2)
    app.write("def probe(task): return 3")
    assert one.ask("reload", wait=True)["ok"]
    template = app.template(other_than=template)
    assert app.call("probe") == 3
    one.kill()
    wait_gone([template])


def test_a_failing_import_matters_only_once_the_template_has_died_and_harms_no_worker(preloaded):
    app = preloaded("assert not os.path.exists('down'), 'no database'\ndef probe(task): return 1")
    one = app.daemon.start()
    template = app.template()
    app.touch("down")
    for command in ("reload", "restart"):
        answer = one.ask(command, wait=True)
        assert not answer["ok"]
        assert "no database" in str(answer)
    kill_workers(one)
    assert app.call("probe") == 1
    workers = one.worker_pids()
    os.kill(template, signal.SIGKILL)
    wait_until(lambda: len(one.log_records("template could not load")) > 1)
    (one.directory / "down").unlink()
    app.template(other_than=template)
    assert (app.call("probe"), one.worker_pids()) == (1, workers)
    kill_workers(one)
    assert app.call("probe") == 1


def test_a_reload_turns_preloading_on_and_off(daemon):
    one = daemon(preload=False).start()
    one.write_config({"preload": True})
    assert one.ask("reload", wait=True)["ok"]
    (template,) = one.children("template")
    one.write_config({"preload": False})
    assert one.ask("reload", wait=True)["ok"]
    wait_gone([template.pid])
    assert one.ask("status")["ready"] == 1


@pytest.mark.parametrize(
    ("source", "code", "text"), [("def", 78, "SyntaxError"), ("os._exit(9)", 4, "exited with code 9")]
)
def test_a_start_fails_as_it_does_without_a_template(preloaded, source, code, text):
    app = preloaded(source, workers=2)
    assert app.daemon.start(wait=False).wait() == code
    assert text in app.wait_logged("worker could not load")["error"]


def test_an_import_that_outlasts_startup_timeout_names_the_key(preloaded):
    app = preloaded("time.sleep(600)", startup_timeout="1s")
    assert app.daemon.start(wait=False).wait() == 4
    assert app.wait_logged("worker died")["error"].endswith("raise `startup_timeout`")


# A template has half of the limit for each fork.
@pytest.mark.parametrize(("preload", "limit_s"), [(False, 1), pytest.param(True, 10, marks=pytest.mark.slow)])
def test_the_advice_for_a_slow_replacement_works(preloaded, preload, limit_s):
    source = f"time.sleep({limit_s + 0.5} * os.path.exists('slow'))\ndef probe(task): return 1"
    app = preloaded(source, preload=preload)
    one = app.daemon.start()
    keys = {"preload": preload, "handlers": {"probe": "handlers:probe"}}
    one.write_config(keys | {"startup_timeout": limit_s})
    assert one.ask("reload", wait=True)["ok"]
    app.touch("slow")
    advice = f"within {limit_s}s; if it needs longer, raise `reload_timeout` and `startup_timeout`"
    assert advice in str(one.ask("restart", wait=True))
    if preload:  # no worker waits for this template
        os.kill(app.template(), signal.SIGKILL)
        assert advice in app.wait_logged("template could not load")["error"]
    one.write_config(keys | {"startup_timeout": LONG_S, "reload_timeout": LONG_S})
    assert one.ask("reload", wait=True)["ok"]
    kill_workers(one)
    assert app.call("probe") == 1


def test_a_stop_does_not_wait_for_an_import(preloaded):
    app = preloaded("time.sleep(600)", startup_timeout="10m")
    one = app.daemon.start(wait=False)
    wait_until(lambda: app.notes("import"))
    status = one.ask("status")
    assert (status["workers"], status["templates"][0]["state"]) == ([], "loading")
    assert one.stop() == 0


def test_a_template_that_is_stopped_or_dies_in_a_fork_costs_no_place(preloaded):
    app = preloaded(HELD_IN_FORK.format("after_in_child"))
    one = app.daemon.start()
    template = app.template()
    os.kill(template, signal.SIGSTOP)
    app.touch("hold")
    kill_workers(one)
    (held,) = wait_until(lambda: one.ledger.entries("held"))
    os.kill(template, signal.SIGKILL)
    assert app.call("probe") == 1
    app.touch("go")
    wait_gone([held.pid])
    wait_until(lambda: len(one.children("template")) == len(one.children("worker")) == 1)


def test_scaling_down_spares_the_template_that_a_reload_without_overlap_waits_for(preloaded):
    source = """
        from setproctitle import getproctitle

        if "template" in getproctitle() and os.path.exists("hold"):
            ledger.write("held", "-")
            while not os.path.exists("go"):
                time.sleep(0.01)

        def probe(task):
            return 1
    """
    app = preloaded(source, workers=2, overlap_workers=False)
    daemon = app.daemon.start()
    old_boards = set(daemon.runtime_dir.glob("*/*.board"))
    app.touch("hold")
    daemon.ask("reload")
    (held,) = wait_until(lambda: daemon.ledger.entries("held"))
    wait_until(lambda: len(set(daemon.runtime_dir.glob("*/*.board")) - old_boards) == 2, what="two requests")
    assert daemon.ask("scale", count=1)["ok"]
    app.touch("go")
    assert app.call("probe") == 1
    assert (app.template(), daemon.ask("status")["revision"]) == (held.pid, 2)


def test_a_template_that_hangs_is_replaced_while_the_daemon_works(preloaded):
    app = preloaded(HELD_IN_FORK.format("before"))
    one = app.daemon.start()
    template = app.template()
    app.touch("hold")
    assert one.ask("scale", count=2)["ok"]
    assert app.call("probe") == 1
    app.template(other_than=template)
    one.wait_workers(2)


@pytest.mark.parametrize("preload", [True, False])
def test_workers_are_not_forked_into_a_deleted_release(daemon, tmp_path, preload):
    keys = f"preload: {preload}\n"
    current, first = tmp_path / "current", deploy(tmp_path, 1, keys)
    one = daemon_in(daemon, current, "chronos.yaml").start()
    deploy(tmp_path, 2, keys)
    kill_workers(one)
    assert call(current, "v") == [1, 1, 1]
    assert not one.log_records(DELETED)
    shutil.rmtree(first)
    for _ in range(2):
        kill_workers(one)
        assert call(current, "v") == [2, 2, 2]
    (warning,) = one.log_records(DELETED)
    assert warning["pythonpath"] == [str(first)]
    wait_until(lambda: len(one.children("template")) == int(preload))
    assert one.stop() == 0
