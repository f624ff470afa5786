"""No script trims a stream of tasks."""

from pathlib import Path

from chronosd.broker import commands


def test_no_script_ever_bounds_a_stream() -> None:
    """A stream was cut to a length, and what was cut off were tasks that nobody had run yet. A queue has no
    such bound here: a server that is full refuses the producer (tests/broker/client/test_client.py)."""
    folder = Path(commands.__file__).parent / "lua"
    scripts = {path.name: path.read_text() for path in folder.rglob("*.lua")}
    del scripts["add_ended.lua"]  # its only key is the history, which holds no tasks
    assert scripts
    for name, source in scripts.items():
        for word in ("MAXLEN", "MINID", "XTRIM"):
            assert word not in source.upper(), name
