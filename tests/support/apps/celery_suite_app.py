"""The application of Celery's integration tests, for a worker in another process: see `celery_suite`."""

import json
from pathlib import Path

from celery import Celery
from celery.contrib.testing.app import DEFAULT_TEST_CONFIG
from t.integration.tasks import ClassBasedAutoRetryTask

app = Celery("celery.tests", include=["celery.contrib.testing.tasks"])
app.conf.update(DEFAULT_TEST_CONFIG, result_extended=True, task_create_missing_queues=False)
app.conf.update(json.loads(Path("integration-tests-config.json").read_text()))
app.register_task(ClassBasedAutoRetryTask)
