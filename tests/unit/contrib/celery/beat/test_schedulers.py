"""What the settings tell of the application's scheduler."""

import pytest

pytestmark = pytest.mark.integration

PROGRAM = """
from kombu import Queue

def work():
    pass

app.conf.update(task_default_queue="prod", task_routes={"routed": {"queue": "by_route"}})
plain, routed = (app.task(name=name)(work) for name in ("plain", "routed"))
own = app.task(name="own", queue="by_task")(work)
calls = [plain.s(), routed.s(), own.s(), own.s().set(queue="by_name"), own.s().set(queue=Queue("by_object"))]
for number, call in enumerate(calls):
    app.add_periodic_task(60, call, name=str(number))
"""


def test_the_target_queues_are_those_to_which_celery_sends(shop):
    shop.write_program(PROGRAM)
    shop.write_settings(broker_url="memory://", broker_transport=None, result_backend=None)
    predicted, sent, *without_entries = shop.script("""
        from celery.beat import Scheduler
        from chronosd.contrib.celery.beat.schedulers import target_queues

        found = [target_queues(app), sent := []]
        signals.before_task_publish.connect(lambda routing_key, **_: sent.append(routing_key), weak=False)
        scheduler = Scheduler(app)
        for name in app.conf.beat_schedule:
            scheduler.apply_async(scheduler.schedule[name])
        for app.conf.beat_scheduler in (Scheduler, "redbeat.RedBeatScheduler"):
            app.conf.beat_schedule = {}
            found.append(target_queues(app))
    """)
    assert predicted == sorted(sent) == ["by_name", "by_object", "by_route", "by_task", "prod"]
    assert without_entries == [[], ["prod"]]
