"""Runs the application's lazy imports in the process of a check, so that a broken release is refused."""

from contextlib import suppress

from chronosd.config.schema import Config
from chronosd.handlers import lazy_imports
from chronosd.handlers.loading.imports import Importer, ImportPathError


def check_lazy_imports(config: Config) -> tuple[list[str], list[str]]:
    """Runs the application's lazy imports, and returns the problems and the warnings.

    A library that is not installed gets only a warning: it may be optional, or used only in annotations.
    """
    importer = Importer(config.pythonpath)
    for found in lazy_imports.pending():  # a cycle may work in only one order, so a first failure is ignored
        with suppress(ImportPathError):
            importer.run(found.run, "")
    problems: dict[str, str] = {}
    warnings: dict[str, str] = {}
    for found in lazy_imports.pending():
        try:
            importer.run(found.run, f"the lazy import of {found.target}")
        except ImportPathError as error:
            missing = error.__cause__.name if isinstance(error.__cause__, ModuleNotFoundError) else None
            if missing and not lazy_imports.is_imported_from_application(missing.rpartition(".")[0]):
                warnings.setdefault(missing, config.import_problem(f"{error}; a task that uses it will fail"))
            else:
                remedy = "if only some hosts can import it, import it inside a function"
                problems.setdefault(error.cause, config.import_problem(f"{error}; {remedy}"))
    return list(problems.values()), list(warnings.values())
