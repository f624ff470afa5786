"""Until a reload succeeds, replacement workers run the previous code."""

import shutil
import textwrap

import pytest

from tests.support.daemons.reloading import kill_children
from tests.support.daemons.running import Application
from tests.support.waiting import wait_until

HANDLERS = """
    import importlib, time, traceback
    from shop.prices import PRICE

    def run(task):
        return eval(task.args)

    def fail():
        raise ValueError("the deployed line")

    async def block(task):
        time.sleep(600)  # the blocking line
"""
KINDS = {"run": "handlers:run", "block": "handlers:block"}
NO_RESTART = "a restart would now probably fail"


def write(one, files):
    for name, source in files.items():
        (one.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (one.directory / name).write_text(textwrap.dedent(source))


@pytest.fixture
def start(daemon, client):
    def start(files=None, **keys):
        one = daemon(config={"handlers": KINDS, **keys})
        write(one, {"handlers.py": HANDLERS, "shop/prices.py": "PRICE = 1", **(files or {})})
        return one.start(), lambda source: Application(one, client).call("run", source)

    return start


@pytest.mark.parametrize("preload", [False, True])
def test_recycled_and_killed_workers_come_back_after_a_failed_reload(start, preload):
    one, run = start(preload=preload, recycle={"max_tasks": 2})
    one.write_handlers("def (")
    shutil.rmtree(one.directory / "shop")
    assert not one.ask("reload", wait=True)["ok"]
    assert [run("PRICE") for _ in range(5)] == [1] * 5
    kill_children(one)
    assert run("PRICE") == 1


def test_only_a_reload_or_restart_deploys_an_edit_and_old_copies_are_deleted(start):
    one, run = start()
    for price, command in enumerate(["reload", "restart", "reload"], start=2):
        write(one, {"shop/prices.py": f"PRICE = {price}"})
        kill_children(one)
        assert run("PRICE") == price - 1
        assert one.ask(command, wait=True)["ok"]
        assert run("PRICE") == price
    assert len(list(one.runtime_dir.glob("run-*/source-*"))) == 2


def test_tracebacks_and_stacks_show_the_source_that_runs(start, client, redis, namespace):
    one, run = start()
    one.write_handlers("edited = True\n" * 20)
    for _ in ("the first worker", "its replacement"):
        assert "return eval(task.args)" in run("''.join(traceback.format_stack())")
        key = f"{namespace}:{{default}}:t:{client.enqueue('run', 'fail()', max_retry=0).id}"
        assert 'raise ValueError("the deployed line")' in str(
            wait_until(lambda key=key: redis.hget(key, "stack"))
        )
        kill_children(one)
    client.enqueue("block")
    wait_until(lambda: "the blocking line" in str(one.ask("stacks")), what="the stack")


def test_a_module_that_a_task_imports_is_kept_unless_it_is_newer_than_the_release(start):
    one, run = start({"shop/early.py": "N = 1"})
    both = (
        "[importlib.invalidate_caches() or importlib.import_module(f'shop.{n}').N for n in ('early', 'late')]"
    )
    write(one, {"shop/late.py": "N = 1"})
    assert run(both) == [1, 1]
    write(one, {"shop/early.py": "N = 2", "shop/late.py": "N = 2"})
    kill_children(one)
    assert run(both) == [1, 2]
    assert run("importlib.reload(importlib.import_module('shop.early')).N") == 2


def test_an_installed_or_editable_application_is_kept_but_a_library_is_not(start):
    setup = """
        import importlib.util, os, sys

        class EditableFinder:
            def find_spec(name, path, target=None):
                if name == "editable":
                    return importlib.util.spec_from_file_location(name, os.path.abspath("src/editable.py"))

        def setup():
            sys.meta_path.append(EditableFinder)
            sys.path.append(os.path.abspath("site-packages"))
    """
    files = dict.fromkeys(
        ["src/editable.py", "site-packages/library.py", "site-packages/app/__init__.py"], "N = 1"
    )
    tasks = "import app, editable, library\ndef run(task): return app.N, editable.N, library.N"
    more = {"boot.py": setup, "site-packages/app/tasks.py": tasks}
    one, run = start(files | more, setup="boot:setup", handlers={"run": "app.tasks:run"})
    write(one, dict.fromkeys(files, "N = 2"))
    kill_children(one)
    assert run("") == [1, 1, 2]


def test_django_discovers_the_modules_of_the_running_release(start):
    task = "from chronosd import handler\n@handler\ndef job() -> None: ...\n"
    files = {"settings.py": "INSTALLED_APPS = ['blog']", "blog/__init__.py": "", "blog/jobs/mail.py": task}
    one, run = start(files, django="settings")
    kinds = one.ask("measures")["kinds"]
    assert len(kinds) == len(KINDS) + 1
    shutil.rmtree(one.directory / "blog/jobs")
    write(one, {"blog/tasks.py": "def (", "blog/models.py": "def (", "blog/more/new.py": task})
    assert not one.ask("reload", wait=True)["ok"]
    kill_children(one)
    assert (run("PRICE"), one.ask("measures")["kinds"]) == (1, kinds)


def test_a_failed_reload_warns_of_a_restart_only_if_that_would_fail_too(start):
    one, _ = start()
    one.write_config({"namespace": "other"})
    answer = one.ask("reload", wait=True)
    assert (answer["code"], NO_RESTART in str(answer)) == (78, False)
    one.write_config({"wokers": 3})
    assert NO_RESTART in one.run_command("reload", "--wait").stderr
    assert NO_RESTART in one.run_command("status").stdout
    assert NO_RESTART in one.log_text()


def test_a_pool_of_interpreters_imports_the_source_copy(start):
    pool = """
        from concurrent.futures import InterpreterPoolExecutor
        from shop.sums import total

        def run(task):
            with InterpreterPoolExecutor(1) as pool:
                return pool.submit(total).result()
    """
    files = {"handlers.py": pool, "shop/sums.py": "BILL = 100\ndef total(): return BILL"}
    one, run = start(files, handlers={"run": "handlers:run"})
    write(one, {"shop/sums.py": "BILL = 1\ndef total(): return BILL"})
    assert run(None) == 100
