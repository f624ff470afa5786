"""What ``chronosd check`` says of the scheduler."""

import pytest

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("more", "code", "text"),
    [
        ("", 0, "all daemons whose application is named 'shop'"),
        ("app.main = None", 0, "all daemons whose application has no name"),
        ("import redbeat", 0, "redbeat.RedBeatScheduler"),
        ("app.conf.beat_scheduler = 'absent:Scheduler'", 78, "cannot be used: ModuleNotFoundError"),
    ],
)
def test_check_names_who_shares_beat_and_a_scheduler_that_is_not_chosen_or_is_missing(shop, more, code, text):
    shop.write_program(more)
    ended = shop.run_command("check", "--json")
    assert (ended.returncode, text in ended.stdout) == (code, True), ended.stdout
