"""The status of a daemon of an earlier version."""

import pytest

from chronosd.ipc.control_client import DaemonStatus
from chronosd.wording import json_text


def test_keys_that_it_does_not_send_have_defaults_but_stay_out_of_the_json():
    status = DaemonStatus(pid=7)
    assert (status["pools"], status["outbox"], status.pool) == ({}, None, None)
    assert json_text({"daemon": status}) == '{"daemon":{"pid":7}}'
    with pytest.raises(KeyError):
        status["poools"]
