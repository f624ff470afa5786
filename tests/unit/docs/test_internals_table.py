"""The table of patches and private names in contributing.md names tests that the gate runs."""

import re

from tests.support.daemons.daemon import ROOT

SLOW = r"pytest\.mark\.slow\b(?!\(in_gate=True)"


def has_test_in_gate(source):
    if re.search(rf"^pytestmark = .*{SLOW}", source, re.MULTILINE):
        return False
    tests = (block for block in source.split("\n\n\n") if re.search(r"^def test_", block, re.MULTILINE))
    return any(not re.search(rf"^@{SLOW}", test, re.MULTILINE) for test in tests)


def test_each_row_names_existing_tests_that_are_not_left_to_the_slow_stage():
    page = (ROOT / "chronosd" / "docs" / "contributing.md").read_text()
    section = page.split("\n## Patches and private names\n")[1].split("\n## ")[0]
    _, *rows = re.findall(r"^\| .* \| (.*) \|$", section, re.MULTILINE)
    assert len(rows) == section.count("\n|") - 2 > 0
    names = {name.strip("`") for row in rows for name in row.split(", ")}
    assert {name for name in names if not has_test_in_gate((ROOT / name).read_text())} == set()
