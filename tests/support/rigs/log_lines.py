"""Reads the lines that a test has logged to a file."""

import json
from pathlib import Path
from typing import Any


def lines(path: Path) -> list[dict[str, Any]]:
    """Parses a log in JSON."""
    return [json.loads(line) for line in path.read_bytes().splitlines()]
