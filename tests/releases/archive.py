"""Packs a project directory, and unpacks it as if its daemon had been killed two hours ago.

The files stay as the release wrote them, with two exceptions. Packing removes the directories of the
recording machine from the server's data. Unpacking moves instants, so that no TTL or retention runs out
as the recording ages.
"""

import io
import re
import sys
import tarfile
import time
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import hiredis

import chronosd
from tests.releases.project import Project

AGE_S = 2 * 3600
_DAY_S = 86_400
_INSTANT = re.compile(rb"\d{10,16}(\.\d+)?|\d\.\d+e\+?\d\d?")
_DEADLINE = re.compile(rb'(?<="until":)[\d.]+(?=.*}\n$)|^[\d.]+(?= $)')
"""In the step of a wait for a signal, or of a sleep."""
_WAITING_SINCE = re.compile(rb'(?<="since":)[\d.]+(?=,"waits":)')
"""In the journal of a task."""
_START = re.compile(rb"(?<=s from )\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d")
"""In the definition of an interval. A recorded start that is near the recording must be in UTC."""
_KEY_WITH_INSTANTS = re.compile(rb"}:ended$|:beat:|:beat_sent:")
"""A history has instants in its ids and records, and beat in its state and its sends."""
_INNER_INSTANT = re.compile(rb"(?<![\w.])\d{10,13}(\.\d+)?\b")


def pack(directory, archive):
    places = (directory, Path(chronosd.__file__).parents[1], sys.prefix, sys.base_prefix)
    paths = re.compile(b"|".join(re.escape(f"{place}/".encode()) for place in places))
    now = int(time.time())
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(directory.rglob("*")):
            is_kept_source = path.parent.name.startswith("source-")  # no later daemon reads it
            if not path.is_file() or path.suffix in (".log", ".pyc") or is_kept_source:
                continue
            content = path.read_bytes()
            if path.suffix == ".aof":
                content = _with_commands(content, lambda words: [paths.sub(b"", word) for word in words])
            assert not paths.search(content), path
            member = tarfile.TarInfo(str(path.relative_to(directory)))
            member.size, member.mode, member.mtime = len(content), path.stat().st_mode & 0o777, now
            tar.addfile(member, io.BytesIO(content))


def unpack(archive, directory):
    with tarfile.open(archive) as tar:
        packed_at = tar.getmember("chronos.yaml").mtime
        shift_s = int(time.time()) - AGE_S - packed_at
        for member in tar:
            path, content = directory / member.name, tar.extractfile(member).read()
            if path.suffix == ".aof":
                content = _with_commands(content, lambda words: _shifted_command(words, packed_at, shift_s))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod(member.mode)
    project = Project(directory)
    if (directory / "outbox.sqlite").exists():
        with project.database() as database:
            database.execute("UPDATE chronosd_outbox SET created_at = created_at + ?", (shift_s,))
    return project


def _shifted_command(words, packed_at, shift_s):
    if len(words) > 1 and _KEY_WITH_INSTANTS.search(words[1]):
        return [_INNER_INSTANT.sub(lambda at: _shifted(at[0], packed_at, shift_s), word) for word in words]
    return [_shifted(word, packed_at, shift_s) for word in words]


def _shifted(word, packed_at, shift_s):
    """Moves a word that is an instant near the recording, in seconds, milliseconds or microseconds.

    Also moves the deadline in a stored wait or sleep, the time in a journal, and the start of an interval.
    """
    if _INSTANT.fullmatch(word):
        number = Decimal(word.decode())
        for unit in (1, 1000, 1_000_000):
            if -_DAY_S < number / unit - packed_at < 400 * _DAY_S:
                return f"{number + shift_s * unit:f}".encode()
    # The patterns take seconds for the longest messages, so each is tried only where it can match.
    if b"s from " in word:
        word = _START.sub(lambda start: _shifted_start(start[0], packed_at, shift_s), word)
    if b'"since":' in word:
        word = _WAITING_SINCE.sub(lambda since: _shifted(since[0], packed_at, shift_s), word)
    if word.endswith((b"\n", b" ")):
        word = _DEADLINE.sub(lambda deadline: _shifted(deadline[0], packed_at, shift_s), word)
    return word


def _shifted_start(start, packed_at, shift_s):
    start_at = int(datetime.fromisoformat(start.decode()).replace(tzinfo=UTC).timestamp())
    shifted_at = int(_shifted(b"%d" % start_at, packed_at, shift_s))
    return f"{datetime.fromtimestamp(shifted_at, UTC):%Y-%m-%dT%H:%M:%S}".encode()


def _with_commands(append_only_file, change):
    """The commands of the file, with ``change`` applied to the words of each."""
    reader, commands = hiredis.Reader(), []
    for start in range(0, len(append_only_file), 1 << 16):  # the reader copies its buffer for each command
        reader.feed(append_only_file[start : start + (1 << 16)])
        while command := reader.gets():
            commands.append(hiredis.pack_command(tuple(change(command))))
    return b"".join(commands)
