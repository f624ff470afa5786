"""FastAPI's ``Depends`` in the signature of a handler."""

import functools
from contextlib import ExitStack
from typing import Annotated

import pytest

from chronosd import Task, handler
from chronosd.errors import HandlerError, SignatureMismatch
from chronosd.handlers.handler import make_handler
from chronosd.testing import RecordingClient, run

pytestmark = pytest.mark.frameworks

REMEDY = r"Depends is not resolved.*supplied"


@pytest.fixture(params=["Depends", "Security"])
def marker(request):
    import fastapi

    return getattr(fastapi, request.param)(str)


def as_default(marker):
    def greet(user: str = marker):
        return user.title()

    return greet


def annotated(marker):
    def greet(user: Annotated[str, marker]):
        return user.title()

    return greet


def behind_alias(marker):
    type User = Annotated[str, marker]

    def greet(user: User):
        return user.title()

    return greet


FORMS = [as_default, annotated, behind_alias]


@pytest.mark.parametrize("form", FORMS)
def test_check_names_the_parameter_and_a_caller_may_still_pass_it(form, marker):
    greet = handler("greet")(form(marker))
    (warning,) = greet.declaration.arguments.warnings
    assert "parameter user" in warning
    assert "supplied" in warning
    assert run(greet.bind("ada")).result == b'"Ada"'


@pytest.mark.parametrize("form", [annotated, behind_alias])
def test_a_call_without_a_required_dependency_gets_the_remedy(form, marker):
    with pytest.raises(SignatureMismatch, match=f"'user'.*{REMEDY}"):
        handler("greet")(form(marker)).bind()


def test_a_task_that_uses_the_unresolved_default_fails_with_the_remedy(marker):
    call = handler("greet")(as_default(marker)).bind()
    assert "supplied" in run(call).error
    with (
        RecordingClient(inline=True, raise_errors=True) as client,
        pytest.raises(AttributeError, match=REMEDY),
    ):
        client.enqueue(call)


@pytest.mark.parametrize(
    "use", [lambda user: user["id"], lambda user: 1 + user, list, ExitStack().enter_context]
)
def test_other_uses_of_the_unresolved_default_fail_with_the_remedy(use):
    import fastapi

    marker = fastapi.Depends(dict)

    @handler("uses")
    def uses(user: dict = marker):
        use(user)

    assert run(uses.bind()).error.count("supplied") == 1


def test_an_error_about_the_application_s_own_class_is_unchanged(marker):
    class Security: ...

    error = run(handler("isin")(lambda: Security().isin).bind()).error
    assert error.endswith("object has no attribute 'isin'")


def test_a_dependency_that_only_guards_the_view_does_not_stop_the_task(marker):
    @handler("guarded")
    def guarded(_user: str = marker):
        return 1

    assert run(guarded.bind()).result == b"1"


@pytest.mark.parametrize("form", FORMS)
def test_a_supplied_dependency_causes_no_warning(form, marker):
    func = form(marker)
    greet = handler("greet", supplied=["user"])(functools.wraps(func)(lambda **given: func("ada", **given)))
    assert greet.declaration.arguments.warnings == []
    assert run(greet.bind()).result == b'"Ada"'


def test_a_handler_that_takes_a_task_gets_the_remedy_unless_a_decorator_resolves_it(marker):
    def with_default(task: Task[None], user: str = marker):
        return user.title()

    def with_annotation(task: Task[None], user: Annotated[str, marker]): ...

    with pytest.raises(HandlerError, match=f"parameter user.*{REMEDY}"):
        make_handler("greet", with_annotation)
    assert "supplied" in run(with_default).error
    assert run(functools.wraps(with_default)(lambda task: with_default(task, "ada"))).result == b'"Ada"'
