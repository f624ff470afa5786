"""Schedules that functions declare, through reloads and restarts, in commands and in the console."""

import json
import re

import httpx
import pytest
from cryptography.fernet import Fernet

from chronosd import Inspector
from chronosd.supervisor.maintenance.scheduler import LATE_S
from tests.support.manual.documents import recipe
from tests.support.waiting import LONG_S, wait_until

CONFIG = {"handlers": ["handlers"]}
HANDLERS = """
import pathlib, time
from datetime import date
from chronosd import current_task, handler
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
while pathlib.Path(__file__).with_name("slow import").exists():
    ledger.write("importing", "-")
    time.sleep(0.05)

@handler("job", retention="1h")
def job(day: date = date.min) -> int:
    ledger.write("start", current_task().id.replace(" ", "_"))
    return day.year
"""
DAILY = "job.schedule('daily', every='24h', args={'day': date(2026, 1, 1)})\n"
OFTEN = "job.schedule('often', every='1s')\n"


@pytest.fixture
def listed(redis_url, namespace):
    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        yield lambda: {one.name: one for one in inspector.schedules()}


def triggers(*daemons):
    return sorted(
        int(entry.id.rpartition(":")[2]) for one in daemons for entry in one.ledger.entries("start")
    )


def wait_seconds(redis, count):
    """Lets the server's clock advance; returns the second at which the wait began."""
    began = redis.time()[0]
    wait_until(lambda: redis.time()[0] >= began + count)
    return began


def test_commands_and_the_console_show_and_run_them(daemon, client, listed):
    yearly = "job.schedule('yearly', cron='0 3 1 1 *', timezone='Europe/Berlin')"
    http = {"listen": "127.0.0.1:0", "console": True}
    one = daemon(config=CONFIG, handlers=HANDLERS + DAILY + yearly, http=http)
    checked = json.loads(one.run_command("check", "--json").stdout)
    assert (list(checked["schedules"]), checked["warnings"]) == (["daily", "yearly"], [])
    one.start()
    wait_until(listed)
    assert re.search(r"yearly .*Europe/Berlin .*in code", one.run_command("schedule", "ls").stdout)
    task = json.loads(one.run_command("schedule", "run", "daily", "--json").stdout)
    assert client.result(task["id"], timeout=LONG_S) == 2026

    link = wait_until(lambda: one.ask("console", user="anna").get("link"))
    with httpx.Client(base_url=link.partition("login?")[0], timeout=LONG_S, trust_env=False) as browser:
        browser.get(link)
        forms = re.findall(r"(?s)<form.*?</form>", browser.get("schedules").text)
        (form,) = (form for form in forms if 'value="yearly"' in form)
        fields = dict(re.findall(r'name="(\w+)" value="([^"]*)"', form[: form.index("Run now")]))
        answer = browser.post("do", data=fields, headers={"sec-fetch-site": "same-origin"})
        assert answer.status_code == 303, answer.text
    wait_until(lambda: any("Berlin" in task_id for task_id in one.ledger.starts()))


@pytest.mark.parametrize("preload", [False, True])
def test_they_follow_reloads_and_keep_their_state_when_moved(daemon, redis, listed, preload):
    config = CONFIG | {"preload": preload}
    in_file = {"schedules": {"in file": {"kind": "job", "every": "24h", "args": {"day": "2026-01-01"}}}}
    one = daemon(config=config | in_file, handlers=HANDLERS).start()
    times = wait_until(listed)["in file"].next_times
    wait_seconds(redis, 1)

    def reload(keys, source):
        one.write_config(keys)
        one.write_handlers(source)
        return one.run_command("reload", "--wait").returncode == 0

    assert reload(config, HANDLERS + DAILY + OFTEN)
    wait_until(lambda: triggers(one) and set(listed()) == {"daily", "often"})
    assert not reload(config, HANDLERS + "job.schedule('wrong', every=1, args={'day': 'x'})")
    assert listed()["daily"].next_times == times
    assert reload(config | in_file, HANDLERS)
    wait_until(lambda: set(listed()) == {"in file"})
    assert listed()["in file"].next_times == times


def test_a_restart_with_a_slow_import_loses_and_repeats_nothing(daemon, redis, listed):
    one = daemon(config=CONFIG, handlers=HANDLERS + DAILY + OFTEN).start()
    wait_until(lambda: triggers(one))
    times = listed()["daily"].next_times
    one.stop()
    assert one.run_command("run", "--burst").returncode == 0

    (slow := one.directory / "slow import").touch()
    one.write_handlers(HANDLERS.replace("date.min", "date.min, new=True") + DAILY + OFTEN)
    one.start(wait=False)
    wait_until(lambda: one.ledger.entries("importing") and one.ask("status"))
    began = wait_seconds(redis, 3)
    slow.unlink()
    wait_until(lambda: {began + 1, began + 2, began + 3} <= set(triggers(one)))
    assert set(one.ledger.starts().values()) == {1}
    assert listed()["daily"].next_times == times


def test_no_form_of_schedule_misses_an_occurrence_while_the_own_process_imports(daemon, client, redis):
    in_file = {"file": {"kind": "job", "every": "1s", "args": {"day": "2026-01-01"}}}
    in_file["doubtful"] = {"kind": "job", "cron": "0 9 */3 * *", "queue": "other"}
    one = daemon(config=CONFIG | {"schedules": in_file}, handlers=HANDLERS + OFTEN, args=["--in-process"])
    (slow := one.directory / "slow import").touch()
    one.start(wait=False)
    wait_until(lambda: one.ledger.entries("importing"))
    client.schedule("stored", "job", every="1s")
    began = wait_seconds(redis, LATE_S + 3)
    slow.unlink()
    wait_until(lambda: triggers(one).count(began + 2) == 3)
    assert [record["schedules"] for record in one.log_records("schedule warning")] == [["doubtful"]]


def test_daemons_of_two_pools_fire_each_occurrence_once(daemon, redis, namespace):
    config = CONFIG | {"queues": ["default", "heavy"], "pools": {"heavy": {"queues": ["heavy"]}}}
    heavy, default = (
        daemon(config=config, handlers=HANDLERS + OFTEN, args=["--pool", pool])
        for pool in ("heavy", "default")
    )
    heavy.start()
    wait_until(lambda: redis.xlen(f"{namespace}:{{default}}:stream"))
    default.start()
    wait_seconds(redis, 2)
    heavy.stop()
    alone = redis.time()[0]
    wait_until(lambda: max(triggers(default), default=0) > alone)
    assert set(default.ledger.starts().values()) == {1}


def test_an_occurrence_with_an_encrypted_argument_fires_once_on_two_daemons_and_across_a_reload(
    daemon, inspector
):
    source = f"""{HANDLERS}{recipe("security", "python", "Fernet")}
@handler("pay")
def pay(account: Account):
    ledger.write("start", current_task().id.replace(" ", "_"))

pay.schedule("rent", every="1s", start="2026-01-01", args=dict(account=Account(iban="DE1")))
"""
    keys = {"TASK_KEYS": Fernet.generate_key().decode()}
    both = [daemon(config=CONFIG, handlers=source, env=keys).start() for _ in range(2)]
    wait_until(lambda: len(set(triggers(*both))) > 2)
    (before,) = inspector.schedules()
    assert both[0].run_command("reload", "--wait").returncode == 0
    seen = len(triggers(*both))
    wait_until(lambda: len(set(triggers(*both))) > seen + 1)
    fired = triggers(*both)
    assert fired == sorted(set(fired))
    assert [one.id for one in inspector.schedules()] == [before.id]
