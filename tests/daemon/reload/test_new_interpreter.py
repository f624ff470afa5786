"""A selection of the reload tests, again as if libraries had changed since the daemon started.

``pytest tests/daemon/reload --shape new-interpreter`` runs all of them that way.
"""

import pytest

from tests.daemon.reload import test_kept_source, test_reload_code
from tests.support.daemons import shapes

start = test_kept_source.start


@pytest.fixture(autouse=True)
def shape(monkeypatch):
    monkeypatch.setattr(shapes, "current", "new-interpreter")


@pytest.mark.slow
def test_a_reload_of_django_uses_a_new_interpreter(start):
    one, run = start({"settings.py": "SECRET_KEY = 'k'"}, django="settings")
    assert one.ask("reload", wait=True)["ok"]
    assert one.ask("status")["templates"]
    assert run("importlib.import_module('django.conf').settings.SECRET_KEY") == "k"


test_changed_module = test_reload_code.test_a_changed_module_that_the_handlers_import_is_new_as_well
test_running_tasks = test_reload_code.test_running_tasks_finish_with_the_old_code_and_none_is_cut
test_changes = test_reload_code.test_status_tells_what_a_reload_changed
test_edits = test_kept_source.test_only_a_reload_or_restart_deploys_an_edit_and_old_copies_are_deleted
