"""A running daemon imports no further library, whose files an upgrade may have replaced meanwhile."""

import pytest

from chronosd import TaskFailed
from tests.support.apps.application import write_files
from tests.support.daemons.daemon import ROOT
from tests.support.daemons.running import Application

RECORDER = """
    import os, sys

    class Recorder:
        def find_spec(self, name, path=None, target=None):
            if name.partition(".")[0] not in {"chronosd", *sys.stdlib_module_names}:
                with open(os.environ["IMPORTS"], "a") as file:
                    print(name, file=file)

    sys.meta_path.insert(0, Recorder())
"""
HANDLERS = """
    from datetime import date
    from chronosd import current_task, handler

    @handler("add")
    def add(left: int, right: int) -> int:
        return left + right

    @handler("fail")
    async def fail():
        raise ValueError("no")

    def today() -> date:
        return date(2030, 1, 2)

    @handler("order")
    async def order():
        task = current_task()
        day = await task.step("day", today)
        try:
            await task.step("fail", int, "x")
        except ValueError:
            await task.sleep("nap", 0.01)
        return await task.run("add", add.bind(day.day, 1))
"""


@pytest.mark.fresh_interpreters
def test_no_process_imports_a_library_while_ordinary_tasks_run(daemon, client, tmp_path):
    imports = tmp_path / "imports"
    write_files(tmp_path, {"site/sitecustomize.py": RECORDER})
    env = {"PYTHONPATH": f"{tmp_path / 'site'}:{ROOT}", "IMPORTS": str(imports)}
    one = daemon(config={"handlers": ["handlers"]}, handlers=HANDLERS, env=env).start()
    at_ready = imports.read_text().split()
    assert "orjson" in at_ready
    app = Application(one, client)
    assert app.call("add", {"left": 1, "right": 2}) == 3
    assert app.call("order", {}) == 3
    for kind, args in (("fail", {}), ("add", {"left": "x", "right": 2})):
        with pytest.raises(TaskFailed):
            app.call(kind, args)
    assert one.ask("status")["ready"] == 1
    assert imports.read_text().split()[len(at_ready) :] == []
