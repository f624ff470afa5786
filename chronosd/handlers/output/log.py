"""Converts between the entries of a task's output and its stored pages.

Besides pieces, the pages have these marks::

    >LABEL    the origin of the following pieces: `Entry.after` and `Entry.steps`, separated by 0x1F
    !         a step or wait has ended with a result, or the task has gone to sleep
    <         an attempt has used the cursor for the first time
    =         the cursor was set
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from chronosd.broker.tasks.output import MARKS, SEPARATOR, checksum_with, page_field, page_header

CHECKPOINT: Final = b"!"
CURSOR_USED: Final = b"<"
CURSOR_SET: Final = b"="
_LABEL: Final = b">"

CURSOR: Final = "\x01"
"""The name under which the cursor acts as a step around its loop. No step can have this name."""

_PAGE_BYTES: Final = 512
"""A page is rewritten until its pieces have this size. Several scripts read all fields of a task's hash."""


class Entry(NamedTuple):
    """A piece and its origin, or a mark."""

    raw: bytes
    steps: tuple[str, ...] = ()
    """The steps within which the piece was emitted, outermost first; empty for plain code."""
    after: str = ""
    """For plain code, the step or wait that had ended last."""

    @property
    def is_piece(self) -> bool:
        return self.raw[:1] not in MARKS

    def is_from(self, step: str) -> bool:
        """Whether a step's own function has emitted the piece, and repeats it if it is called again."""
        return self.steps[-1:] == (step,) and self.steps[0] != CURSOR


class Log:
    """The pages of a sequence of entries, to which further entries can be appended."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.pages: list[bytes] = []
        self.pieces = self.checksum = self.size = 0
        self._label: tuple[str, tuple[str, ...]] = ("", ())
        self._page_size = 0
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        """Adds an entry. Only pieces decide where a page ends, so equal pieces have equal positions."""
        raw, steps, after = entry
        is_piece, record = entry.is_piece, SEPARATOR + raw
        if not self.pages or (is_piece and self._page_size >= _PAGE_BYTES):
            self.pages.append(page_header(self.pieces, self.checksum))
            self._page_size = 0
        if is_piece:
            self.pieces, self.checksum = self.pieces + 1, checksum_with(raw, self.checksum)
            self._page_size += len(record)
            if (after, steps) != self._label:
                self._label = after, steps
                record = SEPARATOR + _LABEL + "\x1f".join((after, *steps)).encode() + record
        self.pages[-1] += record
        self.size += len(record)

    def fields(self, first: int, end: int) -> dict[str, bytes]:
        """Returns the hash fields of a range of pages. Those beyond the last page are empty."""
        pages = self.pages
        return {page_field(n): pages[n] if n < len(pages) else b"" for n in range(first, end)}


def entries_in(pages: Iterable[bytes | None]) -> list[Entry]:
    """Parses pages. The pieces of the iterations that the cursor has passed get the step `CURSOR`."""
    entries: list[Entry] = []
    after, steps, loop_start = "", tuple[str, ...](), 0
    for record in (record for page in pages for record in (page or b"").split(SEPARATOR)[1:]):
        if record.startswith(_LABEL):
            after, *names = record[1:].decode(errors="replace").split("\x1f")
            steps = tuple(names)
            continue
        entries.append(Entry(record) if record[:1] in MARKS else Entry(record, steps, after))
        if record == CURSOR_SET:
            entries[loop_start:] = map(_in_loop, entries[loop_start:])
        if record in (CURSOR_USED, CURSOR_SET):
            loop_start = len(entries)
    return entries


def _in_loop(entry: Entry) -> Entry:
    is_plain_or_step = entry.is_piece and CURSOR not in entry.steps
    return Entry(entry.raw, (CURSOR, *entry.steps)) if is_plain_or_step else entry
