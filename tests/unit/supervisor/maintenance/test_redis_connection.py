"""How the supervisor probes for Redis, and logs an outage."""

import errno
import os
from unittest import mock

import pytest

from chronosd import BrokerUnavailable
from chronosd.supervisor.maintenance import redis_connection
from chronosd.supervisor.maintenance.redis_probe import ProbedConnection
from chronosd.supervisor.selector import Selector


def test_a_probe_that_cannot_have_a_pipe_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """It ended the daemon, with everything that ran."""

    def none_left(_flags: int) -> tuple[int, int]:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(os, "pipe2", none_left)
    selector = Selector()
    redis = ProbedConnection("redis://127.0.0.1:1/0", lambda: None, selector=selector)
    redis.tick(5.0)
    assert "Too many open files" in redis.error
    assert 5.0 < redis.due_at <= 5.1
    selector.close()


def test_an_outage_logs_each_of_its_errors_once(monkeypatch):
    """A server at ``maxclients`` answers with an error or closes the connection, in any order."""
    log = mock.Mock()
    monkeypatch.setattr(redis_connection, "log", log)
    selector = Selector()
    redis = ProbedConnection("redis://127.0.0.1:1/0", lambda: None, selector=selector)
    for error in ["closed", "too many clients"] * 3:
        redis.lost(BrokerUnavailable(error), 5.0)
        assert redis.error == error
    redis.proved(6.0)
    redis.lost(BrokerUnavailable("closed"), 7.0)
    selector.close()
    logged = [call.kwargs["error"] for call in log.warning.call_args_list]
    assert logged == ["closed", "too many clients", "closed"]
