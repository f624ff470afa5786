"""The table of doctor's codes, against the findings in the source and the supplied rules for Prometheus."""

import ast
import re

import pytest
import yaml

from chronosd.codes import CODES, When
from tests.support.daemons.daemon import ROOT

RULES = (ROOT / "config" / "prometheus-rules.yaml").read_text()


def codes_in_the_source():
    """The first argument of each `Finding` and `Defect`, and of the helpers that create findings."""
    for path in (ROOT / "chronosd").rglob("*.py"):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)) if re.search(r"Finding\(|class Defect\(", source) else ():
            is_call = isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)
            if is_call and ast.unparse(node.func) in ("Finding", "Defect", "self._warn", "_of_retries"):
                yield node.args[0].value


def test_each_code_has_a_row_and_each_row_a_finding():
    assert set(codes_in_the_source()) == CODES.keys()


def test_a_row_has_a_sentence_for_its_alert_or_the_reason_why_there_is_none():
    said = {code: (bool(row.sentence), bool(row.reason)) for code, row in CODES.items()}
    assert said == {code: (row.when is not When.NEVER, row.when is When.NEVER) for code, row in CODES.items()}
    assert {row.same_as for row in CODES.values()} <= {"", *CODES}


@pytest.mark.parametrize("rule", [rule["alert"] for rule in yaml.safe_load(RULES)["groups"][0]["rules"]])
def test_each_rule_for_prometheus_names_the_codes_that_alerts_report_in_its_place(rule):
    named = re.search(rf"alert: {rule}\n +# doctor: ([a-z, -]+)", RULES)
    assert named, "add a comment `# doctor: CODE`"
    assert [code for code in named[1].strip().split(", ") if CODES[code].when is When.NEVER] == []
