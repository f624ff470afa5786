"""The patch of ``Logger.makeRecord`` still finds a record's ``extra``."""

import logging

from chronosd.contrib.celery import log_extra


def test_the_extra_fields_of_a_log_record_are_told_from_those_of_a_filter(monkeypatch):
    monkeypatch.setattr(logging.Logger, "makeRecord", logging.Logger.makeRecord)  # restores it afterwards
    log_extra.watch.__wrapped__()
    logger, records = logging.Logger("shop"), []
    logger.addFilter(lambda record: setattr(record, "request_id", 7) or records.append(record))
    logger.error("paid", extra={"token": "hunter2"})
    assert [log_extra.overlooked(record) for record in records] == [{"token"}]
