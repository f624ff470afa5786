"""What a test does to its process does not affect the tests that follow it."""

import pytest

from tests.support.apps.application import run_python, write_files
from tests.support.daemons.daemon import ROOT

FREEZING = """
    import gc
    from hypothesis import given, strategies
    def test_freezes(): gc.freeze()
    @given(strategies.booleans())
    def test_property(value): pass
    """


@pytest.mark.integration
def test_hypothesis_works_after_a_test_that_froze_all_objects(tmp_path, monkeypatch):
    write_files(tmp_path, {"test_freezing.py": FREEZING})
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    output = run_python(tmp_path, "-m", "pytest", "-q", "-W", "error", "-p", "tests.conftest", ".")
    assert output.splitlines()[-1].startswith("2 passed"), output
