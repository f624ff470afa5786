"""The file in which workers keep the CPU time of each kind."""

from pathlib import Path

from chronosd.ipc.costs import Costs


def test_a_cost_is_read_by_whoever_opens_the_file_later(tmp_path: Path) -> None:
    Costs(tmp_path / "costs").set("report", 2.5)
    later = Costs(tmp_path / "costs")
    assert (later.get("report", 0.5), later.get("mail", 0.5)) == (2.5, 0.5)


def test_a_damaged_or_unusable_file_has_no_costs(tmp_path: Path) -> None:
    (tmp_path / "costs").write_bytes(b"\xff" * 1001)
    for path in (tmp_path / "costs", tmp_path / "missing" / "costs"):
        assert Costs(path).get("report", 0.5) == 0.5


def test_a_cost_beyond_the_range_of_a_cell_is_limited() -> None:
    costs = Costs()
    costs.set("long", 1e9)
    costs.set("negative", -1.0)
    assert (int(costs.get("long", 0.5)), costs.get("negative", 0.5)) == (4294, 0)
