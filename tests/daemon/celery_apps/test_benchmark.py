"""The benchmark behind the table on the page "celery" still runs."""

import subprocess
import sys

import pytest

from tests.support.paths import CHECKOUT
from tests.support.waiting import LONG_S


@pytest.mark.slow
def test_the_comparison_with_celery_reports_each_deployment():
    words = [sys.executable, "-m", "tests.bench.celery_faults", "priorities"]
    lines = subprocess.check_output(words, cwd=CHECKOUT, text=True, timeout=LONG_S).splitlines()
    observed = dict(line.strip().split(": ", 1) for line in lines[-3:])
    assert observed["chronosd"] == observed["celery with its remedy"] != observed["celery"]
    assert observed["chronosd"].startswith("levels: 10;")
