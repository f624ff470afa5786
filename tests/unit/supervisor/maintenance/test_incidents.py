"""What a daemon publishes of its incidents and attempts, and the findings that follow from that."""

import pytest

from chronosd.broker.admin.daemons import Daemon, Incidents
from chronosd.broker.server import Announced
from chronosd.inspector.doctor.hosts import check_hosts
from chronosd.inspector.doctor.incidents import check_incidents
from chronosd.ipc.metrics import LEASES_LOST, PROCESSED, TRIMMED
from chronosd.supervisor.maintenance.counters import Values
from chronosd.supervisor.maintenance.incidents import IncidentLog
from chronosd.supervisor.maintenance.recent_attempts import RecentAttempts


class Host:
    def __init__(self, name="web-1"):
        self.name, self.now, self.values, self.kinds = name, 1000.0, Values(), ()
        self.log, self.attempts = IncidentLog(lambda: self.now), RecentAttempts()

    def end(self, after_s=5, **outcomes):
        self.now += after_s
        for outcome, count in outcomes.items():
            self.values.add(PROCESSED, "mail", "ping", outcome, n=count)
        self.kinds = tuple(self.attempts.count(self.now, self.values))

    @property
    def daemon(self):
        return Daemon(self.name, "running", kinds=self.kinds, incidents=self.log.recent(self.values))


def codes(*hosts):
    daemons = [getattr(host, "daemon", host) for host in hosts]
    findings = [*check_hosts(daemons, 0), *check_incidents(daemons)]
    return [finding.code for finding in findings if finding.is_error == (finding.code == "data-lost")]


@pytest.mark.parametrize(
    ("announcements", "is_lost"),
    [
        ([(100, 0), (105, 100), (110, 105)], False),
        ([(100, 0), (105, 0), (110, 105)], False),
        ([(100, 0), (105, 100), (110, 105), (140, 105)], False),
        ([(100, 0), (105, 100), (106, 105), (107, 106), (140, 100)], False),
        ([(100, 0), (105, 100), (4000, 0)], False),
        ([(100, 0), (105, 100), (50, 105), (55, 50), (60, 55)], False),
        ([(100, 0), (105, 100), (110, 0)], True),
        ([(100, 0), (105, 100), (110, 105), (140, 100)], True),
    ],
    ids=[
        "a first start",
        "a failover after the start",
        "a failover that loses the last write",
        "announcements in quick succession",
        "an outage of over an hour",
        "a clock that is set back",
        "a flush",
        "an older snapshot",
    ],
)
def test_data_is_lost_if_the_server_forgets_two_announcements(announcements, is_lost):
    host = Host()
    for at, previous_at in announcements:
        host.log.note_announcement(Announced(at + 0.5, False, previous_at))
    assert codes(host, host) == ["data-lost"] * is_lost
    host.now += 3600
    assert codes(host) == []


def test_the_signs_of_one_loss_of_data_count_once():
    log, counts = IncidentLog(), []
    for at in (10, 10, 9, 15, 500, 15, 500):  # a worker's board repeats its sign at every pass
        log.note_data_loss(at)
        counts.append(log.data_losses)
    assert counts == [1, 1, 1, 1, 2, 2, 2]


@pytest.mark.parametrize(("gap_s", "count", "is_loop"), [(8, 5, False), (8, 6, True), (121, 50, False)])
def test_more_than_five_crashes_in_ten_minutes_are_a_loop(gap_s, count, is_loop):
    host = Host()
    for _ in range(count):
        host.now += gap_s
        host.log.note_crash()
    assert codes(host) == ["crash-loop"] * is_loop


def test_lost_leases_and_trimmed_dead_letters_are_problems_for_an_hour():
    host = Host()
    host.values.add(LEASES_LOST, n=0)
    host.values.add(TRIMMED, "mail", "completed", n=900)
    assert codes(host) == []
    host.values.add(LEASES_LOST)
    host.values.add(TRIMMED, "mail", "archived")
    for after_s, found in [(0, 2), (3599, 2), (1, 0)]:
        host.now += after_s
        assert codes(host) == ["leases-lost", "dead-letters-trimmed"][:found]


def test_a_loss_of_data_explains_lost_leases():
    assert codes(Daemon("web-1", incidents=Incidents(data_lost_s=0, has_lost_leases=True))) == ["data-lost"]


@pytest.mark.parametrize("gap_s", [5, 60, 3600])
def test_a_kind_fails_at_its_fifth_discarded_task_however_rare_it_is(gap_s):
    host, found = Host(), []
    for _ in range(5):
        host.end(gap_s, discarded=1)
        found += codes(host)
    assert found == ["discarded"]
    host.end(succeeded=10)
    assert codes(host) == []


def test_errors_that_a_celery_task_expects_are_failures_but_do_not_make_its_kind_failing():
    host = Host()
    host.end(failed=20)
    assert [(kind.attempts, kind.failures, kind.is_failing) for kind in host.kinds] == [(20, 20, False)]
    assert codes(host) == []


def test_a_nightly_kind_keeps_failing_between_its_runs_until_it_no_longer_runs():
    host = Host()
    for _ in range(5):
        host.end(86_400, discarded=1)
    for found in (["discarded"], ["discarded"], []):
        host.end(80_000)
        assert codes(host) == found


@pytest.mark.parametrize(
    "rounds",
    [[{"discarded": 10, "succeeded": 90}], [{"discarded": 1}, {"discarded": 1}, {"succeeded": 1}]],
    ids=["busy", "rare"],
)
def test_a_kind_that_discards_a_task_now_and_then_is_not_failing(rounds):
    host = Host()
    for outcomes in rounds * 50:
        host.end(400, **outcomes)
        assert codes(host) == []


def test_a_kind_that_works_on_the_daemons_that_run_most_of_it_is_not_failing():
    broken, healthy = Host(), Host("db-1")
    broken.end(discarded=6)
    healthy.end(succeeded=100)
    assert (codes(broken), codes(broken, healthy)) == (["discarded"], [])


@pytest.mark.parametrize(("expired", "succeeded", "is_found"), [(4, 0, False), (5, 95, False), (6, 94, True)])
def test_a_queue_is_expiring_above_five_percent(expired, succeeded, is_found):
    host = Host()
    host.end(expired=expired, succeeded=succeeded)
    assert codes(host) == ["expiring"] * is_found


@pytest.mark.parametrize(
    ("expired", "succeeded", "is_found"), [(400, 100, True), (49, 0, False), (50, 50, False)]
)
def test_a_busy_queue_does_not_hide_that_most_tasks_of_one_kind_expire(expired, succeeded, is_found):
    host = Host()
    host.values.add(PROCESSED, "mail", "other", "succeeded", n=100_000)
    host.end(expired=expired, succeeded=succeeded)
    assert codes(host) == ["expiring"] * is_found


def test_a_refusal_is_one_finding_for_all_daemons_and_a_failed_pass_is_one_for_each():
    refused = [Daemon(f"{host}-1", alert_error="alerts.to[0] did not accept") for host in "ab"]
    failing = [Daemon(f"{host}-1", alert_error="see the log", alert_failure="unreported") for host in "cd"]
    assert codes(*refused, *failing) == ["alerts-failed", "alerts-failed", "alerts-undelivered"]


def test_results_that_were_deleted_to_save_memory_are_a_problem_for_an_hour():
    host = Host()
    host.log.note_lost_results("mail")
    for after_s, found in [(0, 1), (3599, 1), (1, 0)]:
        host.now += after_s
        assert codes(host) == ["results-trimmed"] * found
