"""The manual's page on systemd, followed from `init` to a task that another user enqueues.

The commands and the YAML come from the page. Only the virtual environment is made differently (see
`tests.support.daemons.systemd`), and the port is replaced by a free one.
"""

import json
import re
from collections.abc import Iterator

import pytest

from tests.support.daemons.systemd import Machine, without_pip
from tests.support.manual.documents import DOCUMENTS, blocks
from tests.support.processes import OF_THE_SESSION
from tests.support.servers.ports import free_ports
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.systemd


@pytest.fixture
def host(tmp_path) -> Iterator[Machine]:
    """A systemd of this test's own, on which the section "Install" has been followed."""
    with Machine(tmp_path / "systemd") as one:
        OF_THE_SESSION.add(one.pid)
        yield one
        OF_THE_SESSION.discard(one.pid)


def section(title: str) -> list[str]:
    """The blocks of code under a heading."""
    text = DOCUMENTS["systemd"].partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)```", text, re.DOTALL)


def shell(host: Machine, script: str, *, check: bool = True):
    return host.run("sh", "-ec", f"cd /; {script}", check=check, timeout_s=LONG_S)


def replace_line(host: Machine, lines: str) -> None:
    """Replaces the line of chronos.yaml that has the first key of *lines*."""
    file = host.root / "etc/chronosd/chronos.yaml"
    text, count = re.subn(rf"(?m)^{lines.partition(':')[0]}:.*\n", lines, file.read_text())
    assert count == 1
    file.write_text(text)


def test_the_page_installs_the_extras_that_the_starter_project_needs():
    assert "chronosd[embedded,web]" in section("Install")[0]


def test_an_upgrade_installs_the_units_before_its_restart():
    assert re.search(r"(?s)chronosd files.*daemon-reload\n.*restart", blocks("upgrading", "sh")[0])


@pytest.mark.slow
def test_an_upgrade_never_empties_a_unit(host):
    unit = host.root / "etc/systemd/system/chronosd.service"
    supplied = unit.read_text()
    unit.write_text("# an earlier unit\n")
    copy_units = without_pip(blocks("upgrading", "sh")[0]).partition("sudo systemctl")[0]
    # If pip has failed, the installed version may lack the command. An empty unit would count as masked.
    shell(host, f"chronosd() {{ return 2; }}; {copy_units}", check=False)
    assert unit.read_text() == "# an earlier unit\n"
    shell(host, copy_units)
    assert unit.read_text() == supplied


@pytest.mark.slow(in_gate=True)
@pytest.mark.jq
def test_from_init_to_a_task_that_another_user_enqueues(host):
    create, server, start = section("Start a project")
    shell(host, create)
    replace_line(host, server)

    # Before the first start, no daemon can say which user it runs as.
    http, add_user = section("Console users")
    replace_line(host, http.replace("9980", str(free_ports(1)[0])))
    shell(host, f"echo 'a long password' | {add_user.splitlines()[0]}")
    assert shell(host, "stat -c '%U %a' /etc/chronosd/users").stdout == "chronosd 600\n"

    # The password of another daemon's server is not sent to an embedded one.
    shell(host, "echo secret > /etc/credstore/redis-password")
    started = shell(host, start)
    assert "warning" not in started.stderr
    (list_tasks,) = re.findall(r"`(sudo chronosd task ls.*?)`", DOCUMENTS["systemd"])
    wait_until(lambda: re.search(r"completed.*greet|greet.*completed", shell(host, list_tasks).stdout))

    (as_another_user,) = section("Enqueue as another user")
    outside_the_group = shell(host, as_another_user.partition("\n")[2], check=False)
    assert "Permission denied" in outside_the_group.stderr
    assert shell(host, as_another_user).stdout == "hello, www\n"
    assert shell(host, "sudo -u www-data chronosd status", check=False).returncode != 0
    assert shell(host, "sudo -u www-data ls /var/lib/chronosd", check=False).returncode != 0

    (operate,) = section("Operate it")
    assert re.search(r"daemon running, server .*: no errors", shell(host, operate).stdout)

    (hang_up,) = re.findall(r"`(sudo systemctl kill .*?)`", DOCUMENTS["systemd"])
    with (host.root / "etc/chronosd/chronos.yaml").open("a") as file:
        file.write("workers: 1\n")
    shell(host, hang_up)
    wait_until(lambda: json.loads(shell(host, "chronosd status --json").stdout)["target"] == 1)

    # The journal also has systemd's own lines, which are not JSON.
    (follow,) = (block for block in blocks("metrics", "sh") if " jq " in block)
    log = wait_until(
        lambda: re.search(r".*hello, www.*", shell(host, "journalctl -u chronosd -o cat").stdout)
    )
    line = json.loads(log[0])
    assert json.loads(shell(host, follow.replace('"ID"', f'"{line["task_id"]}"')).stdout) == line


@pytest.mark.slow
def test_without_a_server_check_fails_and_the_service_is_not_restarted(host):
    create, server, start = section("Start a project")
    shell(host, create)
    assert "would not find this server" in shell(host, "PYTHONPATH=/srv/hello chronosd check").stderr
    replace_line(host, server)
    host.environ["CHRONOSD_SERVER"] = "/nonexistent"
    host.run("systemctl", "set-environment", "CHRONOSD_SERVER=/nonexistent")
    check, enable, _ = start.splitlines()
    checked = shell(host, check, check=False)
    assert checked.returncode == 78
    assert "redis.url: $CHRONOSD_SERVER: /nonexistent does not exist" in checked.stderr
    assert shell(host, enable, check=False).returncode != 0
    shown = shell(host, "systemctl show chronosd -p ActiveState -p ExecMainStatus -p NRestarts").stdout
    assert set(shown.split()) == {"ActiveState=failed", "ExecMainStatus=78", "NRestarts=0"}


@pytest.mark.parametrize("folder", ["/home", "/tmp"])
def test_a_pythonpath_that_the_unit_hides_is_explained_with_a_remedy_that_works(host, folder):
    create, server, _ = (block.replace("/srv", folder) for block in section("Start a project"))
    shell(host, create)
    replace_line(host, server)
    assert shell(host, "systemctl start chronosd", check=False).returncode != 0
    errors = "journalctl -u chronosd -o cat -p err"
    line = wait_until(lambda: re.search(r"No module named 'tasks'.*", shell(host, errors).stdout))[0]
    assert f"the systemd unit hides {folder} " in line

    settings = re.findall(r"or set (.*?) with `systemctl edit`", line)[0].split(" and ")
    drop_ins = host.root / "etc/systemd/system/chronosd.service.d"
    drop_ins.mkdir(exist_ok=True)
    (drop_ins / "override.conf").write_text("\n".join(["[Service]", *settings, ""]))
    shell(host, "systemctl daemon-reload; systemctl start chronosd")


@pytest.mark.slow
def test_the_daemon_and_applications_get_the_password(host, proxy, login, namespace):
    user, password = login
    url = proxy.url.replace("//", f"//{user}@")
    store, unit, share, named = section("The Redis password")
    shell(host, section("Start a project")[0])
    replace_line(host, f"redis: {url}\nnamespace: {namespace}\npythonpath: [/srv/hello]\n")
    shell(host, f"rmdir /etc/credstore; echo {password} | ({store})")

    program = "/opt/chronosd/bin/python -c 'import tasks; tasks.greet.enqueue(\"unit\")'"
    own = f"Type=oneshot\nUser=www-data\nWorkingDirectory=/srv/hello\nExecStart={program}\n"
    (host.root / "etc/systemd/system/shop.service").write_text(unit + own)
    shell(host, "systemctl daemon-reload; systemctl start shop")

    (as_another_user,) = section("Enqueue as another user")
    assert "BrokerRefused" in shell(host, as_another_user, check=False).stderr
    shell(host, share)
    replace_line(host, named.replace("redis://db:6379/0", url))
    shell(host, "systemctl restart chronosd")
    assert shell(host, as_another_user).stdout == "hello, www\n"
