"""The demo waits for its daemon for as long as the daemon waits for its workers."""

import pytest

from chronosd.cli.toolkit.private_daemon import start_limit_s
from chronosd.config.load import parse


@pytest.mark.parametrize("keys", [{}, {"startup_timeout": "10m"}])
def test_the_daemon_gives_up_first(tmp_path, keys):
    config = {"queues": ["default"], "handlers": ["tasks"], **keys}
    assert start_limit_s(config) > 2 * parse(str(config), source="c.yaml", base=tmp_path).startup_timeout
