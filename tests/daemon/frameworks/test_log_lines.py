"""The default logging of Django, Flask and Sentry leaves a task's lines in the daemon's log."""

import pytest

from tests.support.apps.django_project import manage
from tests.support.waiting import wait_until

pytestmark = pytest.mark.frameworks

HANDLERS = """
    import logging, flask, sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            if event := envelope.get_event():
                print("sentry has", event["logentry"]["message"], flush=True)

    options = {"integrations": [LoggingIntegration(event_level=40)], "auto_enabling_integrations": False}
    sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Transport, **options)
    logging.basicConfig()  # as the manual says, or Flask adds its own handler
    flask.Flask("store").app_context().push()

    def talk(task):
        for logger in (flask.current_app.logger, *map(logging.getLogger, ("django.request", "shop"))):
            logger.info(f"info of {logger.name}")
            logger.error(f"error of {logger.name}")
"""


@pytest.mark.parametrize(
    "debug",
    [pytest.param(True, marks=pytest.mark.slow(in_gate=True)), pytest.param(False, marks=pytest.mark.slow)],
)
def test_each_line_is_logged_once_with_its_task(daemon, client, debug):
    one = daemon(handlers=HANDLERS, django="mysite.settings", config={"handlers": {"talk": "handlers:talk"}})
    assert manage(one, "-m", "django", "startproject", "mysite", ".").returncode == 0
    if not debug:
        with (one.directory / "mysite/settings.py").open("a") as settings:
            settings.write("DEBUG = False\n")
    one.start()
    task = client.enqueue("talk", {})
    wait_until(lambda: one.log_records("task succeeded"))
    for name in ("store", "django.request", "shop"):
        for line, copies in ((f"info of {name}", 1), (f"error of {name}", 2)):  # the second is Sentry's
            assert [record["task_id"] for record in one.log_records(line)] == [task.id]
            assert one.log_text().count(line) == copies
