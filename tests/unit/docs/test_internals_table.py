"""The table of patches and private names in contributing.md names tests that the gate runs."""

import re

from tests.support.daemons.daemon import ROOT


def test_each_row_names_existing_tests_that_are_not_left_to_the_slow_stage():
    page = (ROOT / "chronosd" / "docs" / "contributing.md").read_text()
    section = page.split("\n## Patches and private names\n")[1].split("\n## ")[0]
    _, *rows = re.findall(r"^\| .* \| (.*) \|$", section, re.MULTILINE)
    assert len(rows) == section.count("\n|") - 2 > 0
    for name in (name.strip("`") for row in rows for name in row.split(", ")):
        source = (ROOT / name).read_text()
        assert re.search(r"^def test_", source, re.MULTILINE), name
        assert not re.search(r"^pytestmark = .*\bslow\b(?!\(in_gate=True)", source, re.MULTILINE), name
