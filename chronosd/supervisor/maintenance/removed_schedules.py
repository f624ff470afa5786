"""Tells a schedule that was removed from one whose daemons are merely down.

A removed schedule is deleted from Redis, so that it makes up for no occurrence if it returns. An outage alone
never removes a schedule: some other daemon must have run without it. A daemon that runs only briefly leaves
that evidence in the schedule's listing, with ``note_lacked.lua``.
"""

from chronosd.broker.admin.timetable import Registered

_CRON_KEPT_S = 86_400
"""How long a cron schedule stays in Redis once no running daemon defines it."""
_KEPT_S = 30 * 86_400
"""The same for an interval, and for any schedule during `_OTHERS_START_S`."""
_OTHERS_START_S = 600.0
"""How much later than the first daemon the others may start after an outage of all hosts."""


def is_removed(entry: Registered, now: float, running_s: float = 0.0) -> bool:
    """Whether no daemon has had a schedule for so long that it may be deleted.

    Args:
        now: the server's time.
        running_s: how long the calling daemon has run without the schedule.
    """
    lacked_s = max(running_s, now - entry.lacked_at if entry.lacked_at else 0.0)
    if "@every" not in entry.spec and lacked_s >= _OTHERS_START_S:
        return entry.last_seen < now - _CRON_KEPT_S
    return lacked_s > 0 and entry.last_seen < now - _KEPT_S
