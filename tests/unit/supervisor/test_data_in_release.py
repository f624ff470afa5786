"""A daemon does not keep its tasks where the next deployment would leave them behind."""

import pytest

from chronosd.config.load import load
from chronosd.errors import ConfigError
from chronosd.supervisor.processes.release import refuse_data_in_release, share_state
from tests.support.rigs.config_text import MINIMAL


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    (release := tmp_path / "releases/1").mkdir(parents=True)

    def start(url="embedded://", link="current", mode=0o777):
        tmp_path.chmod(mode)
        (tmp_path / link).unlink(missing_ok=True)
        (tmp_path / link).symlink_to(release)
        (release / "chronos.yaml").write_text(f"{MINIMAL}redis: {url}\n")
        config = load(tmp_path / link / "chronos.yaml")
        share_state(config)
        refuse_data_in_release(config)

    return start


def test_embedded_data_that_cannot_leave_the_release_is_refused(start, tmp_path):
    with pytest.raises(ConfigError, match=r"cannot be kept beside .*/current; write embedded:///directory"):
        start()
    start(f"embedded://{tmp_path}/data")


@pytest.mark.parametrize("case", [{"mode": 0o755}, {"url": "redis://h"}, {"link": "shortcut"}])
def test_other_layouts_start(start, tmp_path, case):
    start(**case)
    assert (tmp_path / ".chronosd-current").is_dir() == ("mode" in case)
