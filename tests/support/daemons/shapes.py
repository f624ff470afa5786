"""Runs tests that were written for a plain daemon with pools, with ``preload``, or with both.

`Daemon` and `Service` pass every configuration that they write through `reshape`. ``pytest --shape pools``
applies a shape to a whole run; tests/daemon/pools/test_shapes.py repeats a selection in every run.
With ``new-interpreter``, `Daemon` changes its libraries as soon as it is ready.
"""

from typing import Any

SHAPES = ("pools", "preload", "pools+preload", "new-interpreter")

current = ""
"""The shape in which the current test runs: one of `SHAPES`, or empty for a plain daemon."""


def reshape(config: dict[str, Any]) -> dict[str, Any]:
    """The configuration in the current shape. A test's own ``pools`` or ``preload`` is kept."""
    config = dict(config)
    if "preload" in current:
        config.setdefault("preload", True)
    if "pools" in current and "pools" not in config and config["queues"]:
        # A single pool, because tests count the workers of the daemon.
        recycle = {"recycle": config.pop("recycle")} if "recycle" in config else {}
        config["pools"] = {"main": {"queues": list(config["queues"]), **recycle}}
    return config
