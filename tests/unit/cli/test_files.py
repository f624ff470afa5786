"""``chronosd files`` in a checkout, as after an editable install. test_packaging.py tries the wheel."""

import pytest

from chronosd.cli.files import FILES
from chronosd.cli.main import main
from tests.support.daemons.daemon import ROOT


def test_each_listed_name_prints_a_file_and_only_the_development_configuration_is_left_out(capsysbinary):
    assert main(["files"]) == 0
    names = [line.split()[0] for line in capsysbinary.readouterr().out.decode().splitlines()]
    printed = []
    for name in names:
        assert main(["files", name]) == 0
        printed.append(capsysbinary.readouterr().out)

    sources = [*(ROOT / "config").glob("[!.]*"), *(ROOT / "systemd").rglob("[!.]*")]
    expected = [path.read_bytes() for path in sources if path.is_file() and path.name != "dev.yaml"]
    assert sorted(printed) == sorted(expected)


def test_a_file_is_printed_under_its_own_name():
    assert [name for name, file in FILES.items() if not file.path.endswith(f"/{name}")] == [
        "systemd-settings.md"
    ]


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("prometheus-rules.yml", "did you mean 'prometheus-rules.yaml'?"),
        ("systemd/chronosd.service", "did you mean 'chronosd.service'?"),
        ("../LICENSE", "`chronosd files` lists them"),
        ("", "`chronosd files` lists them"),
    ],
)
def test_an_unknown_name_prints_nothing_that_could_be_saved(name, hint, capsys):
    assert main(["files", name]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert hint in err
