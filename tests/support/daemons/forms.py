"""The three ways in which an application's tasks run, for features that must hold in each."""

from contextlib import contextmanager

from chronosd import Worker
from chronosd.testing import RecordingClient

FORMS = ["daemon", "Worker", "inline"]


@contextmanager
def client_in_form(request, config, functions):
    """Yields a client whose tasks run in the way that ``request.param`` names, one of `FORMS`.

    ``config`` has the keys of chronos.yaml, and ``functions`` are the handlers for an in-process `Worker`.
    """
    fixture = request.getfixturevalue
    if request.param == "inline":
        with RecordingClient.from_config(fixture("daemon")(config=config).config_path, inline=True) as inline:
            yield inline
    elif request.param == "Worker":
        settings = {key: config[key] for key in ("queues", "concurrency") if key in config}
        with Worker(functions, redis=fixture("redis_url"), namespace=fixture("namespace"), **settings):
            yield fixture("client")
    else:
        fixture("daemon")(config=config).start()
        yield fixture("client")
