"""However the daemon was launched, a reload deploys the new release or fails."""

import os
import shutil
import zipfile

import pytest

from tests.support.daemons.environments import (
    LIBRARY_VERSION,
    SITE_PACKAGES,
    create_environment,
    install_library,
)
from tests.support.daemons.running import Application

SHOP = f"import os, shutil, sys\n{LIBRARY_VERSION}\ndef run(task): return eval(task.args)\n"
DEPLOYED = "RELEASE, library_version()"

UNPACK = """
import os, sys, zipfile
from chronosd.cli.main import main
with zipfile.ZipFile(sys.argv[0]) as archive:
    folder = os.path.abspath(f"unpacked-{archive.getinfo('shop.py').CRC}/site-packages")
    archive.extract("shop.py", folder)
sys.path[0] = folder
sys.exit(main())
"""
"""The ``__main__.py`` of an archive, which works like that of shiv."""

HOOK = """
import os, sys
sys.traced_by = __file__
os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].partition(":")[2]
os.environ["HOOK_RUNS"] = os.environ.get("HOOK_RUNS", "") + "x"
"""
"""A ``sitecustomize.py`` that hides itself from subprocesses, like that of opentelemetry-instrument."""


@pytest.fixture
def deploy(tmp_path):
    """Creates a release, with an editable install as `uv sync` makes it, and points ``current`` to it."""

    def deploy(number, layout="src", *, has_environment=True):
        release = tmp_path / "releases" / str(number)
        (release / layout).mkdir(parents=True)
        (release / layout / "shop.py").write_text(f"{SHOP}RELEASE = {number}")
        if has_environment:
            site = create_environment(release / ".venv")
            install_library(site, number)
            (site / "shop.pth").write_text(str(release / layout))
        if (tmp_path / "current").exists():
            shutil.copy(tmp_path / "current/chronos.yaml", release)
            (tmp_path / "current").unlink()
        (tmp_path / "current").symlink_to(release)
        return release

    return deploy


@pytest.fixture
def start(daemon, client, tmp_path):
    def start(*launcher, inside=False, **env):
        current = tmp_path / "current"
        env = {"PYTHONPATH": None, "PWD": str(current) if inside else None, **env}
        one = daemon(config={"handlers": {"run": "shop:run"}}, env=env)
        one.config_path = one.config_path.rename(current / "chronos.yaml")
        if inside:
            one.directory, one.config_path = current, one.config_path.relative_to(current)
        one.start(launcher=list(map(str, launcher)))
        return one, lambda source: Application(one, client).call("run", source)

    return start


def activated(release):
    return {"VIRTUAL_ENV": f"{release}/.venv", "PATH": f"{release}/.venv/bin:{os.environ['PATH']}"}


def succeed(one, command="reload"):
    answer = one.ask(command, wait=True)
    assert answer["ok"], answer
    return answer


@pytest.mark.parametrize(("layout", "inside", "command"), [("src", True, "reload"), (".", False, "restart")])
def test_an_environment_named_by_its_real_path_follows_the_link(deploy, start, layout, inside, command):
    first = deploy(1, layout)
    one, run = start("chronosd", inside=inside, **activated(first))
    second = deploy(2, layout)
    assert run(DEPLOYED) == [1, "1/1"]
    succeed(one, command)
    assert run(DEPLOYED) == [2, "2/2"]
    programs = run("shutil.which('python'), os.environ['VIRTUAL_ENV']")
    assert programs == [f"{second}/.venv/bin/python", f"{second}/.venv"]


def test_a_release_without_an_environment_keeps_the_first_until_another_was_deployed(deploy, start):
    one, run = start("chronosd", **activated(deploy(1, ".")))
    deploy(2, ".", has_environment=False)
    assert "the workers keep the libraries of" in succeed(one)["warnings"][0]
    assert run(DEPLOYED) == [2, "1/1"]
    deploy(3, ".")
    assert succeed(one)["warnings"] == []
    deploy(4, ".", has_environment=False)
    assert "No such file" in one.ask("reload", wait=True)["error"]
    assert run(DEPLOYED) == [3, "3/3"]


def test_handlers_that_stay_in_the_previous_release_fail_the_deployment(deploy, start, tmp_path):
    site = create_environment(tmp_path / "outside")
    (site / "shop.pth").write_text(str(deploy(1, has_environment=False) / "src"))
    one, run = start(tmp_path / "outside/bin/chronosd")
    succeed(one)
    second = deploy(2, has_environment=False)
    for command in ("reload", "restart"):
        assert "shop would still be imported from the previous" in one.ask(command, wait=True)["error"]
    (site / "shop.pth").write_text(str(second / "src"))
    succeed(one)
    assert run("RELEASE") == 2


def test_a_replaced_archive_asks_for_a_restart(deploy, start, tmp_path):
    def pack(number):
        with zipfile.ZipFile(tmp_path / "next.pyz", "w") as archive:
            archive.writestr("__main__.py", UNPACK)
            archive.writestr("shop.py", f"{SHOP}RELEASE = {number}")
        (tmp_path / "next.pyz").rename(tmp_path / "app.pyz")

    deploy(0, has_environment=False)
    site = create_environment(tmp_path / "system")
    pack(1)
    one, run = start(tmp_path / "system/bin/python", tmp_path / "app.pyz")
    pack(1)
    install_library(site, 2)
    succeed(one)
    assert run(DEPLOYED) == [1, "2/2"]
    pack(2)
    for command in ("reload", "restart"):
        assert one.ask(command, wait=True)["error"].endswith("a new archive; restart the daemon")
    assert one.ask("status")["reload"]["last"]["warnings"] == [], "a restart would succeed"


def test_a_new_interpreter_starts_with_the_original_variables_and_then_has_the_daemons(deploy, start):
    def deploy_with_hook(number):
        hook = deploy(number) / ".venv" / SITE_PACKAGES / "hook/sitecustomize.py"
        hook.parent.mkdir()
        hook.write_text(HOOK)
        return hook

    hook = deploy_with_hook(1)
    variables = "[os.environ.get(name) for name in ('PYTHONPATH', 'HOOK_RUNS', 'NOTIFY_SOCKET')]"
    one, run = start("chronosd", PYTHONPATH=f"{hook.parent}:/more", **activated(hook.parents[5]))
    assert run(f"sys.traced_by, {variables}") == [str(hook), ["/more", "x", None]]
    hook = deploy_with_hook(2)
    succeed(one)
    assert run(f"sys.traced_by, {variables}") == [str(hook), ["/more", "x", None]]
