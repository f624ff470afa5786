"""A daemon does not keep its tasks where the next deployment would leave them behind."""

import pytest

from chronosd.broker.embedded.url import state_problem


@pytest.fixture
def problem(tmp_path, monkeypatch):
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    (tmp_path / "releases/1/.chronosd").mkdir(parents=True)

    def problem(url="embedded://", link="current", mode=0o777):
        tmp_path.chmod(mode)
        (tmp_path / link).unlink(missing_ok=True)
        (tmp_path / link).symlink_to(tmp_path / "releases/1")
        return state_problem(url, tmp_path / link)

    return problem


def test_embedded_data_that_cannot_leave_the_release_is_refused(problem, tmp_path):
    assert f"cannot be kept beside {tmp_path}/current" in problem()
    assert problem().endswith(f"rename {tmp_path}/releases/1/.chronosd to it")
    assert problem(f"embedded://{tmp_path}/data") is None


@pytest.mark.parametrize("case", [{"mode": 0o755}, {"link": "shortcut"}])
def test_other_layouts_start(problem, case):
    assert problem(**case) is None
