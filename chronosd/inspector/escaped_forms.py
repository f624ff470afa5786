"""The forms in which a text that an operator searches for may be stored."""

from __future__ import annotations

import json
from functools import lru_cache


@lru_cache(maxsize=16)  # a search asks once for each task
def spellings(text: str) -> frozenset[str]:
    """Returns the case-folded forms of a text: plain, escaped by repr, by JSON, and by repr and then JSON."""
    # Celery's repr escapes only apostrophes. Python's escapes backslashes, and escapes apostrophes only if
    # the string has double quotes too.
    forms = {text, "".join(repr(character)[1:-1] for character in text)}
    forms |= {form.replace("'", "\\'") for form in forms}
    forms |= {json.dumps(form, ensure_ascii=False)[1:-1] for form in forms}
    return frozenset(form.casefold() for form in forms)


def occurs_in(part: str, text: str) -> bool:
    """Whether ``text`` contains ``part``, ignoring case, either as is or escaped by repr or JSON."""
    folded = text.casefold()
    return any(spelling in folded for spelling in spellings(part))
