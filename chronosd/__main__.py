"""The entry point of ``python -m chronosd``, for when the ``chronosd`` script is not on PATH."""

import sys

from chronosd.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
