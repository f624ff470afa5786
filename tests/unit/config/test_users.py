"""The users' file of the console."""

import codecs
import hashlib
import json
import os
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from chronosd.config.load import parse
from chronosd.config.users import User, hash_password, is_password, read_session_key, read_users, write_users
from chronosd.errors import ConfigError
from chronosd.ipc.shared_status import web_problem

HASH = hash_password("secret")


def test_only_the_right_password_is_right_and_each_hash_differs() -> None:
    anna = User("anna", "operate", HASH)
    assert is_password(anna, "secret")
    assert not is_password(anna, "Secret")
    assert not is_password(None, "")
    assert not is_password(User("carl", "read", "-"), "-")
    assert hash_password("secret") != HASH


def test_a_name_that_does_not_exist_costs_the_same_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the time of an answer would tell which names exist."""
    work = []
    scrypt = hashlib.scrypt

    def counted(password: bytes, **options: int) -> bytes:
        work.append({key: value for key, value in options.items() if key != "salt"})
        return scrypt(password, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(hashlib, "scrypt", counted)
    for user in (User("anna", "operate", HASH), None, User("carl", "read", "-")):
        is_password(user, "x")
    assert len(work) == 3
    assert work[0] == work[1] == work[2]


def test_a_file_keeps_its_comments_and_is_private(tmp_path: Path) -> None:
    path = tmp_path / "users"
    path.write_text("# the team\nanna read -\n")
    path.chmod(0o600)
    users, problems = read_users(path)
    assert problems == []
    write_users(path, users | {"bob": User("bob", "operate", HASH)})
    assert path.read_text() == f"# the team\nanna read -\nbob operate {HASH}\n"
    assert path.stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path) == ["users"]


def test_users_can_be_written_after_a_command_was_killed_while_it_did(tmp_path: Path) -> None:
    (tmp_path / ".users.new").touch()  # its half-written file
    write_users(tmp_path / "users", {"eva": User("eva", "read", "-")})
    assert (tmp_path / "users").read_text() == "eva read -\n"


def test_wrong_lines_are_told_and_let_no_one_in(tmp_path: Path) -> None:
    path = tmp_path / "users"
    lines = [
        "anna admin -",
        "bob",
        "carl read scrypt$x$y",
        "dora read scrypt$$",
        "eva read -",
        "eva operate -",
    ]
    path.write_text("\n".join(lines))
    path.chmod(0o600)
    users, problems = read_users(path)
    assert users == {"eva": User("eva", "read", "-")}
    assert [problem.split(":")[1] for problem in problems] == ["1", "2", "3", "4", "6"]


def test_a_daemon_does_not_start_with_files_that_others_can_read(tmp_path: Path) -> None:
    def problem(**http: str) -> str | None:
        keys = json.dumps({"listen": "127.0.0.1:0", "console": True, **http})
        text = f"queues: [q]\nhandlers: {{k: m:f}}\nhttp: {keys}\n"
        return web_problem(parse(text, source="chronos.yaml", base=tmp_path, env={}))

    users, key = tmp_path / "users", tmp_path / "key"
    assert problem() is None
    assert (problem(users_file="users") or "").endswith(
        f"http.users_file: cannot read {users}: No such file or directory"
    )
    users.write_text("anna read -\n")
    users.chmod(0o644)
    assert (problem(users_file="users") or "").endswith(
        f"other users can read {users}; run: chmod 600 {users}"
    )
    users.chmod(0o600)
    assert problem(users_file="users") is None
    key.write_text("short")
    key.chmod(0o600)
    assert "at least 32 bytes" in (problem(session_key_file="key") or "")


def test_a_credential_of_systemd_may_show_permissions_of_the_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are an access list for the daemon's user."""
    path = tmp_path / "chronosd-users"
    path.write_text("anna read -\n" + "#" * 40)
    path.chmod(0o460)
    with pytest.raises(ConfigError):
        read_users(path)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert set(read_users(path)[0]) == {"anna"}
    assert len(read_session_key(str(path))) == 32


DAEMON, VOLUME_GROUP, STRANGER = 10001, 2000, 3000


@pytest.fixture
def secret(tmp_path, monkeypatch):
    """A valid users file and key. Its path is relative, because other users may not enter the parents."""
    codecs.lookup("utf-8-sig")  # other users may be unable to import it
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    Path("the secret").write_text("anna read -\n" + "#" * 40)
    return Path("the secret")


@contextmanager
def running_as(uid):
    groups, gid = os.getgroups(), os.getegid()
    os.setgroups([VOLUME_GROUP])
    os.setegid(uid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)


def rejection(path, uid, read=read_users):
    try:
        with running_as(uid):
            read(path)
    except ConfigError as error:
        return str(error)
    return None


@pytest.mark.root
@pytest.mark.parametrize("read", [read_users, read_session_key])
@pytest.mark.parametrize(
    ("uid", "owner", "group", "mode", "is_accepted"),
    [
        (DAEMON, 0, DAEMON, 0o440, True),
        (DAEMON, 0, VOLUME_GROUP, 0o640, True),
        (0, 0, VOLUME_GROUP, 0o440, True),
        (DAEMON, 0, 0, 0o644, False),
        (DAEMON, 0, DAEMON, 0o644, False),
        (DAEMON, 0, DAEMON, 0o660, False),
        (DAEMON, DAEMON, DAEMON, 0o640, False),
        (DAEMON, STRANGER, DAEMON, 0o640, False),
        (0, 0, STRANGER, 0o640, False),
        (0, 0, 0, 0o644, False),
    ],
)
def test_root_may_share_the_file_with_the_daemon_s_group_and_the_advice_for_other_files_works(
    secret, read, uid, owner, group, mode, is_accepted
):
    os.chown(secret, owner, group)
    secret.chmod(mode)
    problem = rejection(secret, uid, read)
    assert (problem is None) is is_accepted
    if problem:
        line = problem.rpartition("run: ")[2]
        subprocess.run(line.replace("sudo ", ""), shell=True, check=True, user=0 if "sudo" in line else uid)
        assert rejection(secret, uid, read) is None


@pytest.mark.root
@pytest.mark.parametrize("mode", [0o644, 0o440, 0o400])
def test_the_advice_for_a_read_only_secret_works(secret, monkeypatch, mode):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    secret.chmod(mode)
    advised = re.search(r"`defaultMode: (\d+)`.*`fsGroup: (\d+)`", rejection(secret, DAEMON))
    os.chown(secret, 0, int(advised[2]))  # as the kubelet does
    secret.chmod(int(advised[1], 8) | 0o440)
    assert rejection(secret, DAEMON) is None
