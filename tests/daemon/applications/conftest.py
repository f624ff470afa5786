import re
from pathlib import Path

import pytest

from tests.support.daemons.running import Application

APPS = Path(__file__).parent / "apps"


@pytest.fixture
def application(daemon, client):
    """Makes a daemon for a module of ``apps``. Each public function that takes a task is a kind."""

    def make(name, env=None, **keys):
        source = (APPS / f"{name}.py").read_text()
        kinds = re.findall(r"^(?:async )?def ([a-z]\w*)\(task[^,\n]*:$", source, re.MULTILINE)
        config = {"handlers": {kind: f"handlers:{kind}" for kind in kinds}, "log": {"format": "json"}, **keys}
        if "def lifespan" in source:
            config.setdefault("lifespan", "handlers:lifespan")
        env = {"PYTHONUNBUFFERED": None, **(env or {})}
        return Application(daemon(handlers=source, config=config, env=env), client)

    return make
