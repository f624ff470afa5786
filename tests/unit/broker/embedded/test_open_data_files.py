"""A real server's data outlasts the deletion of its files, and is never replaced by older data."""

import os
import resource
import shutil
import stat
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from chronosd.broker.embedded.linked_data import LINKS, NOTE
from chronosd.broker.embedded.open_data_files import DATA, MANIFEST, OpenDataFiles
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.embedded.url import SOCKET, ping
from chronosd.errors import ChronosError
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def state(tmp_path):
    return tmp_path / "state"


@pytest.fixture
def own(state):
    with EmbeddedServer(state).start(LONG_S) as server:
        assert not server.has_lost_files()
        yield server


@pytest.fixture
def line(own):
    """A connection that outlasts the deletion of the socket, and has counted to 1."""
    with connect(own.url) as connection:
        connection.incr("count")
        yield connection


def count_of(server):
    with connect(server.start(LONG_S).url) as connection:
        return int(connection.get("count"))


def count_in(directory):
    with EmbeddedServer(directory).start(LONG_S) as server:
        return count_of(server)


def rewrite(line):
    line.bgrewriteaof()
    wait_until(lambda: not line.info("persistence")["aof_rewrite_in_progress"], what="the rewrite")
    assert line.info("persistence")["aof_last_bgrewrite_status"] == "ok"


def names_in(state):
    return {path.name for path in state.iterdir() if path.is_dir()}


DELETIONS = {
    "all": shutil.rmtree,
    "moved": lambda state: state.rename(state.with_name("moved")),
    "data": lambda state: shutil.rmtree(state / DATA),
    "files": lambda state: [path.unlink() for path in list(state.rglob("*")) if not path.is_dir()],
    "socket": lambda state: (state / "server.sock").unlink(),
    "lock": lambda state: (state / "server.lock").unlink(),
}


@pytest.mark.parametrize("what", DELETIONS)
def test_writes_before_and_after_a_deletion_are_kept_exactly_once(own, line, state, what):
    DELETIONS[what](state)
    line.incr("count")
    assert own.has_lost_files()
    assert own.restore(LONG_S) is None
    assert count_of(own) == 2
    assert not own.has_lost_files()
    assert names_in(state) == {DATA}
    with EmbeddedServer(state).start(LONG_S) as second:
        assert not second.owned


def test_a_write_between_the_copy_and_the_servers_stop_is_kept(own, line, state, monkeypatch):
    copy_to = OpenDataFiles.copy_to

    def copy_and_write(data, folder):
        copy_to(data, folder)
        if own.poll() is None:
            line.incr("count")

    monkeypatch.setattr(OpenDataFiles, "copy_to", copy_and_write)
    shutil.rmtree(state)
    own.restore(LONG_S)
    assert count_of(own) == 2


def test_the_copy_is_restored_in_turn_even_before_its_server_has_answered(own, line, state):
    for _ in range(2):
        shutil.rmtree(state)
        assert own.has_lost_files()
        own.restore(LONG_S)
    assert count_of(own) == 1
    with connect(own.url) as again:
        again.incr("count")
    shutil.rmtree(state)
    own.restore(LONG_S)
    assert count_of(own) == 2


@pytest.mark.parametrize(("seen", "unseen"), [(1, 0), (3, 0), (0, 1), (2, 1)])
def test_writes_after_a_rewrite_are_kept_even_if_the_deletion_follows_it_at_once(
    own, line, state, seen, unseen
):
    for number in range(seen + unseen):
        rewrite(line)
        line.incr("count")
        assert number >= seen or not own.has_lost_files()
    shutil.rmtree(state)
    line.incr("count")
    assert own.has_lost_files()
    assert own.restore(LONG_S) is None
    assert count_of(own) == 2 + seen + unseen


def test_a_rewrite_under_way_loses_nothing(own, line, state):
    line.config_set("rdb-key-save-delay", 1_000_000_000)
    line.config_set("aof-use-rdb-preamble", "yes")  # the delay applies to this format
    line.bgrewriteaof()
    line.incr("count")
    assert not own.has_lost_files()
    assert line.info("persistence")["aof_rewrite_in_progress"]
    shutil.rmtree(state)
    line.incr("count")
    own.restore(LONG_S)
    assert count_of(own) == 3


def test_an_increment_that_the_manifest_does_not_list_yet_is_no_deletion(own, line, state):
    rewrite(line)
    os.mkfifo(state / DATA / f"temp-{MANIFEST}")  # the server blocks when it opens its next manifest
    with ping(state / SOCKET, LONG_S) as peer:
        peer.sendall(b"BGREWRITEAOF\r\n")
        wait_until((state / DATA / "appendonly.aof.3.incr.aof").exists)
    has_lost_files = own.has_lost_files()
    own.kill()
    assert not has_lost_files


def test_incomplete_files_do_not_replace_a_running_server(own, line, state):
    for _ in range(2):
        rewrite(line)
        line.incr("count")
    shutil.rmtree(state)
    with pytest.raises(ChronosError, match="only in its memory"):
        own.restore(LONG_S)
    assert line.incr("count") == 4
    assert names_in(state) == set()


def test_a_server_that_dies_after_the_deletion_is_restored(own, line, state):
    shutil.rmtree(state)
    line.incr("count")
    line.shutdown()
    wait_until(lambda: own.poll() is not None, what="the server's end")
    assert own.has_lost_files()
    own.restore(LONG_S)
    assert count_of(own) == 2


def test_a_server_that_dies_after_an_unseen_rewrite_starts_on_its_own_files(own, line):
    rewrite(line)
    line.incr("count")
    line.shutdown()
    wait_until(lambda: own.poll() is not None, what="the server's end")
    assert not own.has_lost_files()
    assert count_of(own) == 2


def test_older_files_that_are_copied_over_the_data_are_set_aside(own, line, state, tmp_path):
    line.ping()  # the write is in the file before this reply
    shutil.copytree(state / DATA, tmp_path / "older")
    line.incr("count")
    for path in (tmp_path / "older").iterdir():
        path.rename(state / DATA / path.name)  # as rsync replaces a file
    assert own.has_lost_files()
    aside = own.restore(LONG_S)
    assert (count_of(own), count_in(aside)) == (2, 1)


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_a_copy_of_hard_links_in_its_place_is_not_taken_for_the_data(
    own, line, state, tmp_path, is_rewritten
):
    subprocess.run(["sh", "-ec", "cp -al state new; mv state old; mv new state"], cwd=tmp_path, check=True)
    if is_rewritten:
        rewrite(line)
    line.incr("count")
    assert own.has_lost_files()
    own.restore(LONG_S)
    assert count_on(own, after_rewrite=True) == 3
    assert (own.has_lost_files(), own.found_copy) == (False, False)
    own.stop()
    assert count_in(tmp_path / "old") == 3


def test_a_foreign_base_file_is_not_taken_for_the_servers_own(own, line, state):
    rewrite(line)
    assert not own.has_lost_files()
    (base,) = (state / DATA).glob("*.2.base.*")
    base.unlink()
    base.touch()
    assert own.has_lost_files()
    own.restore(LONG_S)
    assert count_of(own) == 1


@pytest.mark.parametrize("what", ["all", "files"])
def test_a_second_server_in_its_place_keeps_running_and_the_first_ones_data_is_set_aside(
    own, line, state, what
):
    DELETIONS[what](state)
    with EmbeddedServer(state).start(LONG_S) as second, connect(second.url) as theirs:
        theirs.set("count", 100)
        assert own.has_lost_files()
        manifest = (state / DATA / MANIFEST).stat()
        aside = own.restore(LONG_S)
        assert (state / DATA / MANIFEST).stat().st_ino == manifest.st_ino
        assert (state / "server.sock").is_socket()
        assert (count_of(own), count_in(aside)) == (100, 1)
        assert not own.owned
        assert not own.has_lost_files()


def test_a_stop_leaves_the_socket_of_a_second_server_alone(own, state):
    shutil.rmtree(state)
    with EmbeddedServer(state).start(LONG_S) as second:
        own.stop()
        with connect(second.url) as theirs:
            assert theirs.ping()


@contextmanager
def file_size_limit(size):
    """Writes of this process fail, as on a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_copy_that_fails_leaves_the_server_running_and_can_be_repeated(own, line, state):
    line.set("large", "x" * 2_000_000)
    shutil.rmtree(state)
    with file_size_limit(1_000_000), pytest.raises(OSError, match="too large"):
        own.restore(LONG_S)
    assert names_in(state) == set()
    assert line.incr("count") == 2
    assert own.has_lost_files()
    own.restore(LONG_S)
    assert count_of(own) == 2


def test_no_copy_begins_that_would_take_the_last_space_from_the_running_server(own, line, state, monkeypatch):
    shutil.rmtree(state)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
        with pytest.raises(ChronosError, match="lacks the space"):
            own.restore(LONG_S)
    assert line.incr("count") == 2
    own.restore(LONG_S)
    assert count_of(own) == 2


def test_a_failure_after_the_servers_stop_keeps_the_data_for_another_attempt(own, line, state):
    shutil.rmtree(state)
    state.mkdir()
    (state / DATA).touch()  # the copy cannot be renamed to this
    with pytest.raises(NotADirectoryError):
        own.restore(LONG_S)
    assert own.poll() is not None
    assert own.has_lost_files()
    assert not (state / DATA / MANIFEST).exists()
    (state / DATA).unlink()
    own.restore(LONG_S)
    assert count_of(own) == 1


def count_on(server, *, after_rewrite=False):
    with connect(server.start(LONG_S).url) as connection:
        if after_rewrite:
            rewrite(connection)
        return connection.incr("count")


def move_away(server, name):
    moved = server.state_dir.rename(server.state_dir.with_name(name))
    assert server.has_lost_files()
    assert server.restore(LONG_S) is None
    return moved


@pytest.fixture
def old(own, line):
    """The directory that was moved away. The server has counted to 2 since."""
    moved = move_away(own, "old")
    assert count_on(own) == 2
    return moved


def test_a_rollback_outdates_the_other_directory_until_the_data_is_copied_there(own, state, old):
    own.stop()
    with EmbeddedServer(old).start(LONG_S) as server:
        assert count_on(server) == 3
    assert names_in(old) == {DATA}
    with pytest.raises(ChronosError, match=r"is outdated.*the release that you have left"):
        count_in(state)
    subprocess.run(["cp", "-a", f"{old}/.", state], check=True)
    assert count_in(state) == 3


def test_the_links_outlast_a_later_server_unless_it_writes_a_manifest(own, state, old):
    own.stop()
    count_on(own)
    own.stop()
    if "endoffset" in (state / DATA / MANIFEST).read_text():  # Redis 8 writes it at every stop
        with pytest.raises(ChronosError, match="is outdated"):
            count_in(old)
    else:
        assert count_in(old) == 3


def test_linked_data_is_in_use_while_the_server_outlives_its_owner(own, old):
    own._links.close()  # as the owner's death does
    with pytest.raises(ChronosError, match="is in use"):
        count_in(old)


def end_unnoticed(server):
    with connect(server.url) as connection:
        connection.shutdown()
    wait_until(lambda: server.poll() is not None, what="the server's end")


@pytest.mark.parametrize("owner", ["first", "later"])
@pytest.mark.parametrize("other_directory", ["kept", "used", "deleted"])
def test_a_rewrite_that_a_killed_owner_has_missed_outdates_the_links(own, state, old, owner, other_directory):
    if owner == "later":
        own.stop()
    count_on(own, after_rewrite=True)
    end_unnoticed(own)
    own.forget()
    if other_directory == "used":
        assert count_in(state) == 3
    elif other_directory == "deleted":
        shutil.rmtree(state)
    with pytest.raises(ChronosError, match="is outdated"):
        count_in(old)


def test_the_links_follow_a_server_that_is_restarted_right_after_a_rewrite(own, old):
    count_on(own, after_rewrite=True)
    end_unnoticed(own)
    own.begin()  # clients write before the owner sees that the server is ready
    wait_until(lambda: ping(own.state_dir / SOCKET, LONG_S)).close()
    with connect(own.url) as connection:
        connection.incr("count")
    end_unnoticed(own)
    own.forget()
    assert count_in(old) == 4


def test_the_links_follow_a_rewrite_right_before_a_stop(own, old):
    count_on(own, after_rewrite=True)
    own.stop()
    assert count_in(old) == 3


@contextmanager
def read_only(directory):
    subprocess.run(["chmod", "-R", "a-w", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["chmod", "-R", "u+w", directory], check=True)


def are_writable(*paths):
    """By their modes, because root can write to any file."""
    return all(path.stat().st_mode & stat.S_IWUSR for path in paths)


def test_a_read_only_moved_directory_prevents_neither_a_rewrite_nor_a_start(own, state, old):
    with read_only(old):
        assert not own.has_lost_files()
        assert are_writable(state / DATA / f"temp-{MANIFEST}")
        own.stop()
        assert count_on(own) == 3
        assert are_writable(*(state / DATA).iterdir())


def test_a_directory_that_is_read_only_before_the_restore_gets_links(own, line, state, tmp_path):
    moved = state.rename(tmp_path / "old")
    with read_only(moved):
        own.restore(LONG_S)
        assert are_writable(moved, moved / LINKS)
        count_on(own)
        own.stop()
    assert count_in(moved) == 2


def test_an_error_in_the_moved_directory_does_not_abort_the_restore(own, line, state):
    (state / DATA / NOTE).mkdir()  # not even root can write this note
    move_away(own, "old")
    assert count_on(own) == 2
    assert NOTE in own.marking_error


def test_a_moved_directory_follows_a_rewrite_without_a_stop(own, old, tmp_path):
    renamed = old.rename(tmp_path / "renamed")
    count_on(own, after_rewrite=True)
    assert not own.has_lost_files()
    assert count_in(shutil.copytree(renamed, tmp_path / "as a kill leaves it")) == 3
    with pytest.raises(ChronosError, match="is in use"):
        count_in(renamed)


def test_a_moved_directory_follows_the_restore_of_a_deletion(own, state, old):
    shutil.rmtree(state)
    own.restore(LONG_S)
    count_on(own)
    own.stop()
    assert count_in(old) == 3


def test_a_rollback_under_a_running_server_sets_nothing_aside(own, state, old, tmp_path):
    failed = state.rename(tmp_path / "failed")
    old.rename(state)
    assert own.restore(LONG_S) is None
    assert count_on(own) == 3
    own.stop()
    assert (names_in(state), count_in(failed)) == ({DATA}, 3)


@pytest.mark.parametrize("cause", ["second move", "later rewrite"])
def test_outdated_data_is_refused_until_its_note_is_deleted(own, state, old, cause):
    if cause == "second move":
        move_away(own, "newer")
    own.stop()
    count_on(own, after_rewrite=cause == "later rewrite")
    own.stop()
    with pytest.raises(ChronosError, match="is outdated") as refusal:
        count_in(old)
    assert f"delete {old / LINKS / NOTE} " in str(refusal.value)
    shutil.copytree(old, state, dirs_exist_ok=True)
    (old / LINKS / NOTE).unlink()
    assert (count_in(old), count_in(state)) == (2, 3)


def test_without_hard_links_the_moved_data_is_refused(own, line, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    moved = move_away(own, "old")
    assert count_on(own) == 2
    with pytest.raises(ChronosError, match="is outdated"):
        count_in(moved)


def test_moved_data_that_is_copied_beside_other_data_is_set_aside(own, old, tmp_path):
    with EmbeddedServer(tmp_path / "other").start(LONG_S) as other:
        count_on(other)
        other.stop()
        shutil.copytree(old, other.state_dir, dirs_exist_ok=True)
        assert (count_of(other), count_in(other.found_moved_data)) == (1, 2)
