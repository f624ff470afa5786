"""How the daemon was started: through which release links, by which program, and from which archive.

A reload deploys what a restart would, so it has to find the interpreter and the archive again by their names.
``uv run`` and ``activate`` name a virtual environment by its real path, which stays in the first release. A
program inside the release is therefore named through the same link as the configuration or ``pythonpath``.
"""

from __future__ import annotations

import os
import sys
import zipfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from chronosd.config import releases

_real_prefix = os.path.realpath(sys.prefix)
_links: dict[str, Path] = {}
"""By their target at the start."""
_named_python = ""
_fallback_python = ""
"""The first interpreter, if it was named by its real path and no other release has brought its own."""
_archive = ""
_archive_content: int | None = None


def remember(directories: Iterable[Path]) -> None:
    """To be called once ``$PWD`` is set, with the directories of the configuration and the application."""
    global _links, _named_python, _fallback_python, _archive, _archive_content
    _links = releases.links_to(directories)
    given = _python_as_given()
    _named_python = releases.follow_release(given, _links)
    _fallback_python = _resolved(given) if given != _named_python else ""
    program = os.path.join(os.environ["PWD"], _pex() or sys.argv[0])
    _archive_content = _content_of(program)
    _archive = "" if _archive_content is None else releases.follow_release(program, _links)


def _pex() -> str:
    """pex executes an unpacked copy, and names the archive in a variable, which other programs inherit."""
    is_unpacked = any(os.path.exists(f"{folder}/PEX-INFO") for folder in (sys.prefix, *sys.path))
    return os.environ.get("PEX", "") if is_unpacked else ""


def _python_as_given() -> str:
    # pip writes the real path into a script's first line, and Python resolves the working directory
    program = sys.orig_argv[0] if sys.argv[0].endswith("__main__.py") else sys.argv[0]
    program = os.path.join(os.environ["PWD"], program)
    with suppress(OSError):  # such as /usr/local/bin/chronosd
        if os.path.basename(program) == "chronosd":
            program = os.path.join(os.path.dirname(program), os.readlink(program))
    beside = os.path.join(os.path.dirname(program), os.path.basename(sys.executable))
    return beside if _resolved(beside) == _resolved(sys.executable) else sys.executable


def _resolved(python: str) -> str:
    """The file itself stays a link: its target is outside the virtual environment."""
    return os.path.join(os.path.realpath(os.path.dirname(python)), os.path.basename(python))


def current_python() -> str:
    """The interpreter of the release that the links lead to now; empty outside a daemon."""
    global _fallback_python
    if not _named_python:
        return ""
    if missing_environment():
        return _fallback_python
    python = _resolved(_named_python)
    if python != _fallback_python:
        _fallback_python = ""  # it would be a downgrade from now on
    return python


def missing_environment() -> str:
    """A warning if the current release has no virtual environment, and uses that of the first; else empty."""
    if not _fallback_python or os.path.isdir(os.path.dirname(_named_python)):
        return ""
    return f"{_named_python} does not exist, so the workers keep the libraries of {_fallback_python}"


def is_in_former_release(folder: str) -> bool:
    """Whether a folder belongs to the first release, and the link leads to another release now."""
    real = Path(os.path.realpath(folder))
    return any(
        real.is_relative_to(first) and not real.is_relative_to(os.path.realpath(link))
        for first, link in _links.items()
    )


def archive_folders() -> list[str]:
    """If the daemon runs from an archive, as of shiv or pex: its ``sys.path`` without Python's own part."""
    own = tuple(f"{prefix}/" for prefix in (sys.prefix, _real_prefix, sys.base_prefix))
    return [folder for folder in sys.path if _archive and not folder.startswith(own)]


def replaced_archive() -> str:
    """A problem if that archive has been replaced: only its own start-up code can unpack it. Else empty."""
    if not _archive or _content_of(_archive) == _archive_content:
        return ""
    return f"{_archive} has been replaced, and the daemon cannot load a new archive; restart the daemon"


def _content_of(path: str) -> int | None:
    """Equal for copies of an archive; None if the file is missing or no archive."""
    try:
        with zipfile.ZipFile(path) as archive:
            return hash(tuple((member.filename, member.CRC) for member in archive.infolist()))
    except (OSError, ValueError, zipfile.BadZipFile):
        return None
