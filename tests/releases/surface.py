"""Compares the public surface of the previous release with today's."""

import re

from tests.releases import RECORDINGS
from tests.releases.changes import CHANGES


def recorded(part):
    """The facts of the previous release, which alone has these files."""
    (file,) = RECORDINGS.glob(f"*/{part}.txt")
    return set(file.read_text().splitlines())


def breaks(before, today):
    """The facts that are gone, and the new requirements of anything that existed before."""
    gone = [f"gone: {fact}" for fact in before - today if " requires " not in fact]
    required = [f"new: {fact}" for fact in today - before if fact.partition(" requires ")[0] in before]
    return sorted(gone + required)


def mismatches(part, today, changes=CHANGES):
    """The differences that no row of ``changes`` has, and the patterns there that match no difference."""
    found = breaks(recorded(part), today)
    patterns = [pattern for change in changes for pattern in getattr(change, part)]
    unlisted = [line for line in found if not any(re.fullmatch(pattern, line) for pattern in patterns)]
    unused = [pattern for pattern in patterns if not any(re.fullmatch(pattern, line) for line in found)]
    return [*unlisted, *(f"no such difference: {pattern}" for pattern in unused)]
