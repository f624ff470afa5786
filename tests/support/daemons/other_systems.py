"""The environment of a process that appears not to run on Linux."""

import os

from tests.support.daemons.daemon import ROOT

NOT_LINUX = {"PYTHONPATH": f"{ROOT / 'tests/support/daemons/not_linux'}{os.pathsep}{ROOT}"}
