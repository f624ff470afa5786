"""Refuses old versions of the optional libraries that chronosd adapts itself to.

pip enforces no bound on a library that only the application requires.
"""

import re
import sys
from collections.abc import Iterator
from typing import NamedTuple


class _Library(NamedTuple):
    package: str
    version_attribute: str
    oldest: tuple[int, int]


_LIBRARIES = {
    "celery": _Library("celery", "__version__", (5, 7)),
    "django": _Library("Django", "__version__", (6, 0)),  # django-celery-beat excludes 6.1
    "sentry_sdk": _Library("sentry-sdk", "VERSION", (3, 0)),
    "sqlalchemy": _Library("SQLAlchemy", "__version__", (2, 0)),
}


def problems(*modules: str) -> Iterator[str]:
    """Yields a problem, with its remedy, for each of these libraries that is imported and too old."""
    for module in modules:
        library = _LIBRARIES[module]
        version = getattr(sys.modules.get(module), library.version_attribute, None)
        found = re.match(r"(\d+)\.(\d+)", version) if isinstance(version, str) else None
        if found and (int(found[1]), int(found[2])) < library.oldest:
            oldest = "{}.{}".format(*library.oldest)
            yield (
                f"chronosd requires {library.package} {oldest} or later, found {version};"
                f" run: pip install '{library.package}>={oldest}'"
            )


def require(module: str) -> None:
    """Imports a library. Raises ImportError if it is missing or too old."""
    __import__(module)
    for problem in problems(module):
        raise ImportError(problem)
