"""The key ``beat``: who leads, and how a failure is reported."""

import json
import os
import signal
import time
import urllib.request

import pytest

from chronosd.broker.commands import send
from chronosd.broker.tasks.beat import lease_beat
from chronosd.config.load import parse
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.web.console.app import build
from tests.support.apps.celery_beat import IN_SETTINGS, PROGRAM, Hosts, beat_of
from tests.support.interfaces.visitor import Visitor
from tests.support.processes import wait_gone
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def hosts_with(tmp_path, redis_url, namespace):
    def make(more, count=1, **options):
        return Hosts(tmp_path, count, more, redis_url=redis_url, namespace=namespace, **options)

    return make


def beat_findings(one):
    findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
    return [finding["code"] for finding in findings if finding["code"].startswith("beat")]


def metrics(one):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{one.ask('status')['http']}/metrics", timeout=LONG_S) as response:
        return response.read().decode()


@pytest.mark.parametrize("preload", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_one_daemon_leads_and_another_continues_after_its_stop(hosts_with, preload):
    more = "import atexit\nsignals.beat_init.connect(lambda **_: atexit.register(note, 'exit'), weak=False)"
    with hosts_with(IN_SETTINGS + more, 2, preload=preload) as hosts:
        hosts.start()
        leader = hosts.leader()
        (other,) = set(hosts.daemons) - {leader}
        name = wait_until(lambda: beat_of(other)["leader"])
        assert name.endswith(f"pid {leader.pid}")
        assert f"standby; the leader is {name}" in other.run_command("status").stdout
        wait_until(lambda: "only the first 500 of beat's" in other.run_command("schedule", "ls").stderr)
        assert leader.stop() == 0
        hosts.check()
        assert len(leader.ledger.entries("exit")) == 1
        assert not list(leader.directory.glob("celerybeat*"))


@pytest.mark.parametrize(
    ("keys", "is_said"), [("celery: shop:app\nbeat: true", True), ("celery: shop:app", False)]
)
def test_the_page_schedules_says_that_no_leader_lists_the_entries(
    tmp_path, redis_url, namespace, keys, is_said
):
    http = "{listen: '127.0.0.1:0'}"
    text = f"queues: [celery]\nnamespace: {namespace}\nhttp: {http}\n{keys}"
    config = parse(text, source="chronos.yaml", base=tmp_path, env={})
    page = Visitor(build(SharedStatus(), ConsoleSpec(config, redis_url, b"", b""))).get("/schedules").text
    assert "No schedules" in page
    assert ("beat are not listed" in page) == is_said


def test_a_crontab_that_was_missed_in_another_time_zone_is_sent(hosts_with, client):
    more = """
from celery.schedules import crontab
due = datetime.fromtimestamp(app.conf.began_at - 120, app.timezone)
app.add_periodic_task(crontab(due.minute, due.hour), tick.s(0), name="daily")
"""
    state = json.dumps({"Asia/Tokyo": {"daily": [time.time() - 600, 1]}})
    key = client.core.namespace.beat("shop")
    client.core.drive(send(lease_beat(key, "earlier", "take", length_s=0, state=state)))
    with hosts_with(more, settings={"timezone": "Asia/Tokyo"}) as hosts:
        hosts.daemons[0].start()
        assert wait_until(hosts.runs) == {0: 1}


FAULTY = """
from celery.beat import BeatLazyFunc, Scheduler

def argument():
    if os.path.exists("send"):
        raise ValueError("no argument")
    return 0

class Faulty(Scheduler):
    def tick(self):
        if os.path.exists("raise"):
            raise ValueError("no table")
        while os.path.exists("hang"):
            time.sleep(0.1)
        return super().tick()

    def reserve(self, entry):
        if os.path.exists("freeze"):
            os.remove("freeze")
            os.kill(os.getpid(), signal.SIGSTOP)
            note("stored")
        return super().reserve(entry)

app.conf.beat_scheduler = Faulty
app.conf.beat_schedule = {"often": {"task": "shop.tick", "schedule": 0.5, "args": [BeatLazyFunc(argument)]}}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "error"), [("raise", "no table"), ("send", "no argument"), ("hang", "did not respond")]
)
def test_a_failure_is_reported_until_its_cause_is_gone(hosts_with, fault, error):
    with hosts_with(FAULTY, http={"listen": "127.0.0.1:0"}, startup_timeout="15s") as hosts:
        (one,) = hosts.daemons
        (one.directory / fault).touch()
        one.start()
        wait_until(lambda: error in beat_of(one)["error"])
        assert error in one.run_command("status").stdout
        assert beat_findings(one) == ["beat-failed"]
        wait_until(lambda: "\nchronos_beat_up 0" in metrics(one))
        (one.directory / fault).unlink()
        wait_until(hosts.runs)
        wait_until(lambda: "\nchronos_beat_up 1" in metrics(one))
        assert beat_findings(one) == []


SLOW_IMPORT = """
if b"beat" in open("/proc/self/cmdline", "rb").read().split(b"\\0")[0].split():
    time.sleep(600)
"""


@pytest.mark.slow
def test_an_import_that_outlasts_startup_timeout_names_the_key(hosts_with):
    with hosts_with("import time" + SLOW_IMPORT, preload=False, startup_timeout="15s") as hosts:
        (one,) = hosts.daemons
        one.start()
        assert "`startup_timeout`, and reload" in wait_until(lambda: beat_of(one)["error"])


MASKING = """
import logging

class Masking(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("no table", "[masked]")

@signals.after_setup_logger.connect
def mask(logger, **_):
    for handler in logger.handlers:
        handler.setFormatter(Masking())

signals.worker_ready.connect(lambda **_: print("main: no table"), weak=False)
signals.beat_init.connect(lambda **_: logging.getLogger("shop").warning("beat: no table"), weak=False)
"""


@pytest.mark.slow
@pytest.mark.parametrize("preload", [True, False])
def test_the_application_s_formatter_holds_in_beat_and_in_the_main_process(hosts_with, preload):
    with hosts_with(FAULTY + MASKING, preload=preload) as hosts:
        (one,) = hosts.daemons
        (one.directory / "raise").touch()
        one.start()
        assert wait_until(lambda: beat_of(one)["error"]) == "ValueError"
        log = one.log_text()
        assert [text for text in ("main", "beat", "ValueError") if f"{text}: [masked]" not in log] == []
        assert "no table" not in log


@pytest.mark.slow
def test_a_leader_that_froze_just_before_a_write_never_makes_it(hosts_with):
    with hosts_with(FAULTY, 2) as hosts:
        first, second = hosts.daemons
        first.start()
        wait_until(lambda: beat_of(first)["is_leader"])
        pid = beat_of(first)["pid"]
        (first.directory / "freeze").touch()
        second.start()
        wait_until(lambda: beat_of(second)["is_leader"])
        os.kill(pid, signal.SIGCONT)
        wait_gone([pid])
        assert not first.ledger.entries("stored")


@pytest.mark.slow
@pytest.mark.parametrize("words", [["beat"], ["-q", "beat"]])
def test_the_daemons_stand_by_while_a_separate_beat_runs(hosts_with, words):
    with hosts_with(FAULTY) as hosts:
        one = hosts.daemons[0].start()
        hosts.leader()
        with one.celery(*words) as process:
            wait_until(lambda: str(beat_of(one)["leader"]).endswith(f"pid {process.pid}"))
            assert one.log_records("beat waits until a separate `celery beat` has stopped")
        hosts.leader()
        assert not one.log_records("process failed")


@pytest.mark.slow
def test_a_burst_has_no_beat_and_a_reload_can_switch_it_off(hosts_with):
    with hosts_with(IN_SETTINGS) as hosts:
        (one,) = hosts.daemons
        assert one.run_command("run", "--burst").returncode == 0
        assert not hosts.runs()
        hosts.start()
        pid = beat_of(one)["pid"]
        one.write_config({})
        one.redeploy()
        wait_gone([pid])
        assert beat_of(one) is None


BILLING = """
@app.task
def charge():
    note("charge")

app.conf.beat_schedule = {"often": {"task": "shop.charge", "schedule": 0.5, "options": {"queue": "billing"}}}
"""
NEXT_RELEASE = """
@app.task
def added(): ...

app.conf.beat_schedule = {"new": {"task": "shop.added", "schedule": DAY}}
"""


@pytest.mark.slow(in_gate=True)
def test_another_application_with_the_same_name_is_refused_but_another_release_is_not(hosts_with):
    with hosts_with(IN_SETTINGS, 3) as hosts:
        leader, release, billing = hosts.daemons
        release.write_program(PROGRAM + NEXT_RELEASE)
        release.write_config({"beat": True, "queues": ["gpu"], "workers": 1})
        billing.write_program(BILLING)
        billing.write_config({"beat": True, "queues": ["billing"], "workers": 1})
        leader.start()
        wait_until(lambda: beat_of(leader)["is_leader"])
        release.start()
        wait_until(lambda: beat_of(release)["leader"])
        billing.start()
        wait_until(lambda: billing.returncode is not None)
        assert billing.returncode == 78
        (line,) = billing.log_records("cannot start")
        assert "none of its tasks; give each application its own name" in line["error"]
        assert beat_of(leader)["error"] == beat_of(release)["error"] == ""
        assert not beat_of(release)["is_leader"]

        assert (release.stop(), leader.stop()) == (0, 0)
        billing.start()  # as a service manager would, while the other application restarts
        wait_until(lambda: beat_of(billing)["pid"])
        leader.start()
        wait_until(lambda: beat_of(leader)["is_leader"])
        billing.stop()
        assert not billing.ledger.entries("charge")

        billing.write_program(BILLING + "app.main = 'billing'")
        billing.start()
        wait_until(lambda: billing.ledger.entries("charge"))
        hosts.check()


@pytest.mark.slow
def test_a_clash_after_a_reload_is_reported_until_the_stage_has_its_own_name(hosts_with):
    with hosts_with(IN_SETTINGS, 2) as hosts:
        leader, staging = hosts.daemons
        leader.start()
        wait_until(lambda: beat_of(leader)["is_leader"])
        staging.write_config({"beat": True, "queues": ["staging"], "workers": 1})
        staging.start()
        wait_until(lambda: beat_of(staging)["leader"])
        staging.write_settings(began_at=time.time(), task_default_queue="staging")
        staging.redeploy()
        wait_until(lambda: beat_of(staging)["error"])
        doctor = staging.run_command("doctor")
        assert (doctor.returncode, "`namespace`" in doctor.stdout) == (1, True), doctor.stdout
        assert [line["level"] for line in staging.log_records("beat is led by another deployment")] == [
            "error"
        ]
        assert beat_of(leader)["error"] == ""
        assert not staging.ledger.entries("tick")

        staging.write_program(PROGRAM + IN_SETTINGS + "app.main = 'staging'")
        staging.redeploy()
        wait_until(lambda: staging.ledger.entries("tick"))
        assert beat_findings(staging) == []
