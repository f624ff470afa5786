"""When a daemon that stands by reports that its schedule does not run."""

import pytest

from chronosd.broker.tasks.beat import LEASE_S, BeatLease
from chronosd.contrib.celery.beat.stages import ERROR_AFTER_S, Stage, StageWatch, checksums

TASKS = checksums(["shop.mail", "shop.report"])
PRODUCTION = Stage("prod", served=["prod", "mail"], targets=["prod", "mail"], tasks=TASKS)
STAGING = Stage("staging", served=["staging", "mail"], targets=["staging", "mail"], tasks=TASKS)


def led_by(stage):
    return BeatLease(is_held=False, leader="web1", state="", stage=stage)


def lasting_error(own, stored):
    watch = StageWatch(own)
    watch.error(led_by(stored), 0)
    return watch.error(led_by(stored), ERROR_AFTER_S)


def test_the_error_names_both_queues_and_the_remedy():
    error = lasting_error(STAGING, PRODUCTION.encode())
    assert [text for text in ("'prod' instead of 'staging'", "`namespace`") if text not in error] == []


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (PRODUCTION._replace(tasks=checksums(["billing.charge"])), "none of its tasks"),
        (PRODUCTION._replace(served=["billing"], targets=["billing"]), "none of its queues"),
    ],
)
def test_another_application_is_an_error_whichever_leads(other, text):
    assert text in lasting_error(other, PRODUCTION.encode())
    assert text in lasting_error(PRODUCTION, other.encode())


def test_a_leader_that_lists_no_tasks_is_judged_by_its_queues():
    stored = '["prod", ["prod", "mail"], ["prod", "mail"]]'  # as 1.3.0 writes it
    assert (lasting_error(PRODUCTION, stored), bool(lasting_error(STAGING, stored))) == ("", True)


def test_a_daemon_that_has_stood_by_for_its_own_deployment_is_no_newcomer():
    watch = StageWatch(STAGING)
    watch.error(led_by(PRODUCTION.encode()), 0)
    assert watch.is_newcomer
    watch.error(led_by(STAGING.encode()), 1)
    watch.error(led_by(PRODUCTION.encode()), 2)
    assert not watch.is_newcomer


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(PRODUCTION._replace(served=["gpu"]), id="a host with other queues"),
        pytest.param(PRODUCTION._replace(targets=["reports"]), id="a release with other entries"),
        pytest.param(PRODUCTION._replace(served=["gpu"], targets=[]), id="a host without entries"),
        pytest.param(PRODUCTION._replace(tasks=checksums(["shop.mail", "shop.new"])), id="other tasks"),
        pytest.param(Stage("main", ["main", "prod"], ["main"]), id="a release that renames the queue"),
        pytest.param(Stage("gpu", ["gpu"], PRODUCTION.targets), id="a default that no entry uses"),
    ],
)
def test_the_daemons_of_one_stage_have_no_error_whichever_leads(other):
    assert lasting_error(other, PRODUCTION.encode()) == lasting_error(PRODUCTION, other.encode()) == ""


@pytest.mark.parametrize("stored", ["", "7", "[]", '["prod", 1, 2]', '["prod", [], [], 3]'])
def test_a_leader_of_an_unknown_stage_is_no_error(stored):
    assert lasting_error(STAGING, stored) == ""


def test_an_ended_lease_of_another_deployment_is_no_error():
    watch, ended = StageWatch(STAGING), led_by(PRODUCTION.encode())._replace(leader="")
    assert [watch.error(ended, now) for now in (0, 10 * ERROR_AFTER_S)] == ["", ""]
    assert watch.is_newcomer


def test_the_lease_of_a_killed_predecessor_is_no_error():
    watch, killed = StageWatch(STAGING), led_by(PRODUCTION.encode())
    seen = [
        (killed, 0),
        (killed, LEASE_S),
        (led_by(STAGING.encode()), ERROR_AFTER_S),
        (killed, 2 * ERROR_AFTER_S),
    ]
    assert [watch.error(lease, now) for lease, now in seen] == [""] * 4
