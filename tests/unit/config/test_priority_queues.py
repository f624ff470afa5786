"""The queues that a Django project has beside those in its file."""

from __future__ import annotations

from pathlib import Path

from chronosd.config.load import parse
from chronosd.config.priority_queues import is_implied, levels_of, named_queues
from chronosd.config.schema import Config


def config(text: str) -> Config:
    return parse(text, source="chronos.yaml", base=Path("/srv/app"))


def test_with_django_each_queue_is_served_with_its_levels() -> None:
    found = config("django: mysite.settings\nqueues: {emails: 2, default: {rate_limit: 5/s}}")
    assert list(found.queues) == [
        *("emails.high", "emails", "emails.low"),
        *("default.high", "default", "default.low"),
    ]
    assert {found.queues[name].weight for name in levels_of(found, "emails")} == {2}
    assert list(named_queues(found)) == ["emails", "default"]


def test_without_django_a_queue_is_served_alone() -> None:
    found = config("handlers: {job: app:job}\nqueues: [emails, emails.high]")
    assert list(found.queues) == ["emails", "emails.high"]
    assert levels_of(found, "emails") == ("emails",)
    assert list(named_queues(found)) == ["emails", "emails.high"]


def test_a_level_that_the_file_names_keeps_its_settings_and_has_no_levels() -> None:
    found = config("django: mysite.settings\nqueues: {emails: 1, emails.high: {max_in_flight: 3}}")
    assert list(found.queues) == ["emails.high", "emails", "emails.low"]
    assert found.queues["emails.high"].max_in_flight == 3
    assert [name for name in (*found.queues, "other.low") if is_implied(found, name)] == ["emails.low"]
    assert levels_of(found, "emails.high") == ("emails.high",)


def test_a_name_without_room_for_an_ending_has_no_levels() -> None:
    name = "q" * 198
    assert list(config(f"django: mysite.settings\nqueues: [{name}]").queues) == [name]
