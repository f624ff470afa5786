"""``chronosd console``: its users. That it logs in is tested with a daemon."""

import io
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chronosd.cli.main import main
from chronosd.config.users import is_password, read_users


@pytest.fixture
def users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The users' file of a project, which does not exist yet."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CHRONOSD_CONFIG", raising=False)
    text = (
        "queues: [q]\nhandlers: {k: m:f}\nhttp: {listen: '127.0.0.1:0', console: true, users_file: users}\n"
    )
    (tmp_path / "chronos.yaml").write_text(text)
    return tmp_path / "users"


def add(monkeypatch: pytest.MonkeyPatch, password: str, *words: str) -> int:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{password}\n".encode())))
    return main(["console", "add-user", *words])


def test_a_user_is_added_with_a_password_from_stdin_and_later_changed(
    users: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert add(monkeypatch, "correct horse", "anna") == 0
    assert capsys.readouterr().err == "anna has the role read\n"
    anna = read_users(users)[0]["anna"]
    assert anna.role == "read"
    assert is_password(anna, "correct horse")
    assert "correct" not in users.read_text()
    assert add(monkeypatch, "battery staple", "anna", "--role", "operate") == 0
    changed = read_users(users)[0]["anna"]
    assert changed.role == "operate"
    assert not is_password(changed, "correct horse")


def test_a_new_password_keeps_the_role_unless_one_is_given(users, monkeypatch, capsys):
    assert add(monkeypatch, "correct horse", "anna", "--role", "operate") == 0
    assert add(monkeypatch, "battery staple", "anna") == 0
    anna = read_users(users)[0]["anna"]
    assert (anna.role, is_password(anna, "battery staple")) == ("operate", True)
    assert capsys.readouterr().err == "anna has the role operate\n" * 2
    assert add(monkeypatch, "battery staple", "anna", "--role", "read") == 0
    assert read_users(users)[0]["anna"].role == "read"


def test_a_user_who_is_removed_while_a_password_is_typed_stays_removed(
    users: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # add-user wrote back the users that it had read before it asked: bob could log in again.
    class Typing(io.BytesIO):
        def readline(self, size: int = -1) -> bytes:
            assert main(["console", "remove-user", "bob"]) == 0
            return b"correct horse\n"

    assert add(monkeypatch, "battery staple", "bob") == 0
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(Typing()))
    assert main(["console", "add-user", "anna"]) == 0
    assert list(read_users(users)[0]) == ["anna"]


def test_users_who_are_added_at_the_same_time_are_all_kept(users: Path) -> None:
    names = {f"user{number}" for number in range(32)}
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda name: main(["console", "add-user", name, "--proxy"]), names)) == {0}
    assert read_users(users)[0].keys() == names


@pytest.mark.parametrize(
    ("name", "password"), [("a b", "correct horse"), ("#anna", "correct horse"), ("anna", "x")]
)
def test_names_and_passwords_that_cannot_be_used_change_nothing(
    users: Path, monkeypatch: pytest.MonkeyPatch, name: str, password: str
) -> None:
    assert add(monkeypatch, password, name) == 2
    assert not users.exists()


def test_without_a_users_file_in_the_configuration_one_line_says_what_to_add(
    users: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = users.with_name("chronos.yaml")
    config.write_text(config.read_text().replace(", users_file: users", ""))
    assert main(["console", "users"]) == 78
    assert "http.users_file: is not set" in capsys.readouterr().err


@pytest.mark.root
def test_root_gives_the_file_to_the_owner_of_the_project(users, monkeypatch):
    users.touch(0o600)
    os.chown(users.parent, 12345, 12346)
    assert add(monkeypatch, "correct horse", "anna") == 0
    assert (users.stat().st_uid, users.stat().st_gid) == (12345, 12346)


@pytest.mark.root
def test_a_file_that_root_shares_with_the_daemon_s_group_stays_so(users, monkeypatch):
    users.touch()
    users.chmod(0o640)
    os.chown(users, 0, 12346)
    assert add(monkeypatch, "correct horse", "anna") == 0
    status = users.stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (0, 12346, 0o640)


@pytest.mark.parametrize("command", ["add-user anna --proxy", "remove-user bob", "users"])
@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 2), ("utf-16", 1)])
def test_a_file_in_another_encoding_is_reported_and_left_unchanged(users, capsys, command, encoding, line):
    content = "bob read -\r\njürgen read -\r\n".encode(encoding)
    users.touch(0o600)
    users.write_bytes(content)
    assert main(["console", *command.split()]) == 78
    assert f"{users}:{line}: is not valid UTF-8; save it as UTF-8" in capsys.readouterr().err
    assert users.read_bytes() == content


def test_a_file_with_a_byte_order_mark_and_crlf_keeps_its_users_and_comments(users):
    users.touch(0o600)
    users.write_bytes("# Büro\r\njürgen read -\r\n".encode("utf-8-sig"))
    assert main(["console", "add-user", "anna", "--proxy"]) == 0
    assert users.read_bytes() == "# Büro\njürgen read -\nanna read -\n".encode()


def test_a_password_on_stdin_is_utf_8_with_or_without_a_byte_order_mark(users, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("süßes Pferd\n".encode("cp1252"))))
    assert main(["console", "add-user", "anna"]) == 2
    assert "the password on stdin is not valid UTF-8" in capsys.readouterr().err
    assert not users.exists()
    assert add(monkeypatch, "\ufeffsüßes Pferd\r", "anna") == 0
    assert is_password(read_users(users)[0]["anna"], "süßes Pferd")
