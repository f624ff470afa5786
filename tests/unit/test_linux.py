"""The system calls of a daemon work with every build of Python, and a kernel without them is named."""

import errno
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import chronosd
from chronosd import linux
from tests.support.paths import CHECKOUT
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.integration

WITHOUT_A_CALL = """
import ctypes, struct, sys

number, code = int(sys.argv.pop(1)), int(sys.argv.pop(1))
load_number, jump_if_equal, answer = 0x20, 0x15, 0x06
rules = [(load_number, 0, 0, 0), (jump_if_equal, 0, 1, number), (answer, 0, 0, 0x50000 | code)]
rules = ctypes.create_string_buffer(
    b"".join(struct.pack("HBBI", *rule) for rule in [*rules, (answer, 0, 0, 0x7FFF0000)])
)
prctl, zero = ctypes.CDLL(None).prctl, ctypes.c_long(0)
assert prctl(38, ctypes.c_long(1), zero, zero, zero) == 0  # PR_SET_NO_NEW_PRIVS
assert prctl(22, ctypes.c_long(2), struct.pack("HP", 4, ctypes.addressof(rules)), zero, zero) == 0  # seccomp
"""
MAIN = "import sys; from chronosd.cli.main import main; sys.exit(main())"


def run(directory, program, *words, **env):
    config = "redis: embedded://\nqueues: [default]\nhandlers: {text: 'builtins:repr'}\n"
    (directory / "chronos.yaml").write_text(config)
    command = [sys.executable, "-c", program, *words]
    return subprocess.run(
        command, cwd=directory, env=os.environ | env, capture_output=True, text=True, timeout=LONG_S
    )


def test_the_package_uses_no_name_that_some_builds_of_python_lack():
    optional = re.compile(
        r"(?<![`\w])(?:os|signal)\.(?:pidfd_|P_PIDFD|memfd_|MFD_|eventfd|timerfd_|getrandom)"
        r"|\bos\.(?:O_PATH|O_TMPFILE|copy_file_range)|\bresource\.prlimit|\btime\.CLOCK_BOOTTIME"
        r"|\bfcntl\.F_(?:OFD_|[GS]ETPIPE_SZ|\w*SEAL)|\bsocket\.TCP_USER_TIMEOUT"
    )
    files = Path(chronosd.__file__).parent.rglob("*.py")
    assert [path.name for path in files if optional.search(path.read_text())] == []


def test_a_pidfd_signals_and_reaps_its_process():
    with subprocess.Popen(["sleep", "600"]) as child, open(linux.pidfd_open(child.pid), "rb") as pidfd:
        linux.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
        assert os.waitid(linux.P_PIDFD, pidfd.fileno(), os.WEXITED | os.WNOWAIT).si_status == signal.SIGKILL
        child.wait()
        with pytest.raises(ProcessLookupError):
            linux.pidfd_send_signal(pidfd.fileno(), 0)
        assert not os.get_inheritable(pidfd.fileno())


def test_a_file_in_memory_has_its_name_and_is_closed_on_exec():
    with open(linux.memfd_create("stacks"), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:stacks")
        assert not os.get_inheritable(file.fileno())


@pytest.mark.parametrize(
    ("command", "call", "number", "code"),
    [("check", "pidfd_open", 434, errno.ENOSYS), ("run", "pidfd_send_signal", 424, errno.EPERM)],
)
def test_a_kernel_without_a_call_is_named(tmp_path, command, call, number, code):
    ended = run(tmp_path, WITHOUT_A_CALL + MAIN, str(number), str(code), command)
    (line,) = ended.stderr.splitlines()
    assert line.startswith(f"the daemon requires Linux 5.4 or later, but {call} fails on this kernel")
    assert ended.returncode == 78


def test_the_refusal_names_a_way_that_works_without_the_call(tmp_path):
    without_pidfd = (WITHOUT_A_CALL + MAIN, "434", str(errno.ENOSYS))  # as under gVisor
    assert "`run --in-process`" in run(tmp_path, *without_pidfd, "run").stderr
    ended = run(tmp_path, *without_pidfd, "run", "--in-process", "--burst")
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize(("command", "module"), [("check", "ctypes"), ("run", "ctypes"), ("demo", "sqlite3")])
def test_a_build_without_an_optional_module_is_named(tmp_path, command, module):
    ended = run(tmp_path, f"import sys; sys.modules['_{module}'] = None; {MAIN}", command)
    (line,) = ended.stderr.splitlines()
    assert f"requires the module {module}, but {sys.executable} was built without" in line
    assert ended.returncode == 78


def test_time_zones_are_known_without_a_database_of_the_system(tmp_path):
    program = "from chronosd.config.timezones import find_zone; print(find_zone('europe/berlin'))"
    assert run(tmp_path, program, PYTHONTZPATH="").stdout == "Europe/Berlin\n"
    project = (CHECKOUT / "pyproject.toml").read_text()
    assert '"tzdata"' in project.partition("[project.optional-dependencies]")[0]
