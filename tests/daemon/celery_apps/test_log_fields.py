"""Behind a mask, the daemon's log omits only the fields that the mask may have overlooked."""

import pytest

from tests.support.apps.celery_deployment import OnChronosd
from tests.support.waiting import wait_until

PROGRAM = """
import logging

def with_trace_id(*args, **kwargs):
    record = logging.LogRecord(*args, **kwargs)
    record.trace_id = "trace"
    return record

def add_request_id(record):
    record.request_id = "request"
    return True

def mask_card(record):
    record.card = "***"
    return True

logging.setLogRecordFactory(with_trace_id)
logging.getLogger("bank").addFilter(mask_card)

@signals.after_setup_logger.connect
def set_up(logger, **_):
    logger.handlers[0].addFilter(add_request_id)

@app.task
def pay():
    logging.getLogger("bank").info("paid", extra={"key": "s3cret", "card": "s3cret"})
"""


@pytest.mark.slow
def test_a_line_has_the_fields_of_filters_and_record_factories(tmp_path, redis_url, namespace):
    options = {"redis_url": redis_url, "namespace": namespace, "log": {"root_level": "info"}}
    with OnChronosd(tmp_path, PROGRAM, **options) as shop:
        shop.start().script("pay.delay()")
        (line,) = wait_until(lambda: shop.log_records("paid"))
        assert [line.get(name) for name in ("request_id", "trace_id", "card")] == ["request", "trace", "***"]
        assert "s3cret" not in shop.log_text()
