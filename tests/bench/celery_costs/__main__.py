"""The command line, the installation that all parts share, and the output."""

import argparse
import signal
import subprocess
import tempfile
from pathlib import Path

from chronosd.broker.embedded.binary import unusable
from tests.bench import celery_costs
from tests.bench.bytecodes import HANDLERS
from tests.bench.celery_costs import burst, command_line, idle, memory, sending
from tests.bench.celery_trial import Installation
from tests.bench.peer_celery import dependencies, package_of
from tests.bench.peer_costs import CONSOLE_PACKAGES, PACKAGES, write_metadata
from tests.bench.peer_setup import OURS, environment, quietly
from tests.support.paths import CHECKOUT

CODE = Path(__file__).with_name("code")
PARTS = ("bytes", "bytecodes", "cpu", "workers", "web", "idle", "burst", "help")

_PRINT_VERSIONS = """
import platform
from importlib.metadata import version
packages = [f"{name} {version(name)}" for name in ("celery", "kombu", "redis", "django")]
print(f"Python {platform.python_version()}", *packages, sep=", ")
"""


def install(python: str, package: Path, folder: Path) -> Installation:
    """Compiles the package too, because a process that has to compile it keeps more memory."""
    folder.mkdir()
    write_metadata(folder)
    (folder / "chronosd").symlink_to(package)
    quietly(python, "-m", "compileall", "-q", str(package))
    return Installation(python, (folder, CODE, HANDLERS, CHECKOUT))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=celery_costs.__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--redis", type=Path, metavar="BINARY", help="a further server for bytes and cpu")
    parser.add_argument(
        "--baseline",
        metavar="PYTHON",
        help="also send, idle and print the help with the source of this interpreter's chronosd",
    )
    parser.add_argument("--python", help="use this interpreter's packages, and install none")
    parser.add_argument("--quick", action="store_true", help="only check that the benchmark runs")
    given = parser.parse_args()
    if unknown := [part for part in given.parts if part not in PARTS]:
        parser.error(f"unknown part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    if given.redis and (reason := unusable(given.redis)):
        parser.error(f"--redis: {reason}")
    return given


def main() -> None:
    given = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the running trials then end and clean up
    packages = [*dependencies(given.baseline), *CONSOLE_PACKAGES, *PACKAGES["celery"], "django"]
    python = given.python or environment("celery-costs", packages)
    subprocess.run([python, "-c", _PRINT_VERSIONS], check=True)
    with tempfile.TemporaryDirectory(prefix="costs-") as folder:
        ours = install(python, CHECKOUT / "chronosd", Path(folder, "ours"))
        senders, daemons = sending.senders_of(ours), {OURS: ours}
        if given.baseline:
            baseline = install(python, Path(package_of(given.baseline)), Path(folder, "baseline"))
            senders["baseline"] = sending.Sender(OURS, {}, baseline)
            daemons["baseline"] = baseline
        generators = {
            "bytes": sending.pending_bytes(senders, given.redis, is_quick=given.quick),
            "bytecodes": sending.bytecodes(senders, is_quick=given.quick),
            "cpu": sending.cpu_times(senders, given.redis, is_quick=given.quick),
            "workers": memory.of_workers(ours, is_quick=given.quick),
            "web": memory.of_web_processes(ours, is_quick=given.quick),
            "burst": burst.of_applications(ours, is_quick=given.quick),
            "help": command_line.of_help(daemons, is_quick=given.quick),
            "idle": idle.of_deployments(daemons, is_quick=given.quick),
        }
        for part in given.parts or PARTS:
            for title, row in generators[part]:
                cells = [f"{name} {value:.1f} ({value / row['celery']:.3f})" for name, value in row.items()]
                print(f"{title}: {'; '.join(cells)}", flush=True)


if __name__ == "__main__":
    main()
