"""Refuses an application that uses an old Django, Celery, Sentry or SQLAlchemy."""

from chronosd import versions
from chronosd.config.schema import Config
from chronosd.errors import ConfigError


def check_libraries(config: Config) -> None:
    """Raises ConfigError if the application has imported a library that is too old.

    Celery matters only if the daemon runs its tasks: an application may keep Celery's own worker.
    """
    used = ("django", "sentry_sdk", "sqlalchemy", *(["celery"] if config.adapted else []))
    if problems := [f"{config.path.name}: {problem}" for problem in versions.problems(*used)]:
        raise ConfigError(problems)
