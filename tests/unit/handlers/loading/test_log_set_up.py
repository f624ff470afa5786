"""Which blocks under ``if logger.hasHandlers():`` count as a mere removal of handlers."""

import textwrap

import pytest

from chronosd.handlers.loading.log_set_up import _only_removes

LOOP = "for old in logger.handlers[:]:\n    "


@pytest.mark.parametrize(
    ("block", "is_removal"),
    [
        ("logger.handlers.clear()", True),
        (LOOP + "logger.removeHandler(old); old.close()", True),
        (LOOP + "if old.name: logger.removeHandler(old)", True),
        ("while logger.handlers: logger.removeHandler(logger.handlers[0])", True),
        (LOOP + "logger.addHandler(masked(old)); logger.removeHandler(old)", False),
        ("if debug: logger.addHandler(masking)\nelse: logger.handlers.clear()", False),
        ("with lock: logger.addHandler(masking); logger.removeHandler(old)", False),
    ],
)
def test_every_statement_of_a_removal_removes_or_closes_a_handler(tmp_path, block, is_removal):
    file = tmp_path / "handlers.py"
    file.write_text("if logger.hasHandlers():\n" + textwrap.indent(block, "    "))
    assert _only_removes(str(file), 1) is is_removal
