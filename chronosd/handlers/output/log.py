"""Converts between the entries of a task's output and its stored pages.

Besides pieces, the pages have these marks::

    >STEPS    the steps within which the following pieces were emitted, separated by 0x1F
    !NAME     the step or wait NAME, or one within it, has its result, or has put the task to sleep
    <         a loop has begun to use the cursor, or the step of such a loop has ended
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

AFTER_CURSOR: Final = "\x02"
"""The step of the copies of the plain pieces that followed the cursor's last assignment."""

_PAGE_BYTES: Final = 512
"""A page is rewritten until its pieces have this size. Several scripts read all fields of a task's hash."""


class Entry(NamedTuple):
    """A piece and its origin, or a mark."""

    raw: bytes
    steps: tuple[str, ...] = ()
    """The steps within which the piece was emitted, outermost first; empty for plain code."""

    @property
    def is_piece(self) -> bool:
        return self.raw[:1] not in MARKS

    @property
    def is_plain(self) -> bool:
        return not self.steps and self.is_piece

    def is_from(self, step: str) -> bool:
        """Whether a step's own function has emitted the piece, and repeats it if it is called again."""
        return self.steps[-1:] == (step,) and self.steps[0] != CURSOR


class Log:
    """The pages of a sequence of entries, to which further entries can be appended."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.pages: list[bytes] = []
        self.pieces = self.checksum = self.size = 0
        self._steps: tuple[str, ...] = ()
        self._page_size = 0
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        """Adds an entry. Only pieces decide where a page ends, so equal pieces have equal positions."""
        raw, steps = entry
        is_piece, record = entry.is_piece, SEPARATOR + raw
        if not self.pages or (is_piece and self._page_size >= _PAGE_BYTES):
            self.pages.append(page_header(self.pieces, self.checksum))
            self._page_size = 0
        if is_piece:
            self.pieces, self.checksum = self.pieces + 1, checksum_with(raw, self.checksum)
            self._page_size += len(record)
            if steps != self._steps:
                self._steps = steps
                record = SEPARATOR + _LABEL + "\x1f".join(steps).encode() + record
        self.pages[-1] += record
        self.size += len(record)

    def fields(self, first: int, end: int) -> dict[str, bytes]:
        """Returns the hash fields of a range of pages. Those beyond the last page are empty."""
        pages = self.pages
        return {page_field(n): pages[n] if n < len(pages) else b"" for n in range(first, end)}


def entries_in(pages: Iterable[bytes | None]) -> list[Entry]:
    """Parses pages. The pieces of the iterations that the cursor has passed get the step `CURSOR`."""
    entries: list[Entry] = []
    steps, loop_start = tuple[str, ...](), 0
    for record in (record for page in pages for record in (page or b"").split(SEPARATOR)[1:]):
        if record.startswith(_LABEL):
            steps = tuple(filter(None, record[1:].decode(errors="replace").split("\x1f")))
            continue
        entries.append(Entry(record) if record[:1] in MARKS else Entry(record, steps))
        if record == CURSOR_SET:
            entries[loop_start:] = map(_in_loop, entries[loop_start:])
        if record in (CURSOR_USED, CURSOR_SET):
            loop_start = len(entries)
    return entries


def _in_loop(entry: Entry) -> Entry:
    is_plain_or_step = entry.is_piece and CURSOR not in entry.steps
    return Entry(entry.raw, (CURSOR, *entry.steps)) if is_plain_or_step else entry
