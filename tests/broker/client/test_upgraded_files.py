"""A process keeps its version of chronosd when the package's files are replaced under it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import chronosd

PROGRAM = """
import sys
import chronosd

url, namespace, is_used_before = sys.argv[1:]
if is_used_before:
    chronosd.Client(url, namespace=namespace, timeout=60).enqueue("k")
print(chronosd.__file__, flush=True)
input()

client = chronosd.Client(url, namespace=namespace, timeout=60)
task = client.enqueue("k", delay=60)
chain = client.enqueue_chain(chronosd.Chain().then("a").then("b"))
assert client.status(task.id).state is chronosd.State.SCHEDULED
client.cancel(task)
assert client.status(task).state is None
assert client.cancel_workflow(chain)
assert client.schedule("nightly", "k", cron="0 3 * * *")
chronosd.Inspector, chronosd.Worker, chronosd.AsyncClient
try:
    import chronosd.added
except ImportError as error:
    print(error)
"""


def install_another_version(package):
    """As pip does it: the files are removed, and others are written."""
    files = [*package.rglob("*.py"), *package.rglob("*.lua"), package / "added.py"]
    shutil.rmtree(package)
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(
            "error('the new version')" if file.suffix == ".lua" else "raise SystemExit('the new version')"
        )


def run(path, url, namespace, change, *, is_used_before=True):
    words = [sys.executable, "-c", PROGRAM, url, namespace, "yes" * is_used_before]
    env = os.environ | {"PYTHONPATH": str(path)}
    with subprocess.Popen(
        words, env=env, cwd=path.parent, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout.readline().startswith(str(path))
            change()
            printed, _ = process.communicate("\n", timeout=300)
        finally:
            process.kill()
    assert process.returncode == 0
    return printed


@pytest.fixture
def package(tmp_path):
    ignored = shutil.ignore_patterns("docs", "__pycache__")
    return shutil.copytree(Path(chronosd.__file__).parent, tmp_path / "site" / "chronosd", ignore=ignored)


def test_late_imports_and_scripts_are_those_of_the_first_version(package, redis_url, namespace):
    printed = run(
        package.parent, redis_url, namespace, lambda: install_another_version(package), is_used_before=False
    )
    assert "chronosd.added was installed after this process imported chronosd; restart" in printed


def test_calls_work_while_the_package_is_uninstalled(package, redis_url, namespace):
    assert "No module named" in run(package.parent, redis_url, namespace, lambda: shutil.rmtree(package))


def test_the_package_can_be_imported_from_an_archive(package, tmp_path, redis_url, namespace):
    archive = shutil.make_archive(tmp_path / "archive", "zip", package.parent)
    assert "No module named" in run(Path(archive), redis_url, namespace, lambda: None)


def test_a_dangling_link_in_the_package_is_ignored(package):
    (package / "removed.py").symlink_to("nowhere")
    subprocess.run([sys.executable, "-c", "import chronosd.task"], cwd=package.parent, check=True)
