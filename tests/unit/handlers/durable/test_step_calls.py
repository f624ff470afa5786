"""Finding a handler's steps in its source runs none of the application's code."""

from functools import cached_property

from chronosd.handlers.durable.step_calls import UNKNOWN, step_calls

EVALUATED = []


class Proxy:
    """Like Django's ``SimpleLazyObject``, it creates its target when it is asked for its class."""

    @property
    def __class__(self):
        EVALUATED.append("proxy")
        return dict


class Services:
    @cached_property
    def database(self):
        EVALUATED.append("database")

    def charge(self) -> int: ...


services, proxy = Services(), Proxy()


def fulfil(task):
    task.step("charge", services.charge)
    task.step("save", services.database.save, proxy.items, proxy["key"])
    task.step(proxy, services.charge)


def test_no_property_or_lazy_object_is_evaluated():
    EVALUATED.clear()  # pytest has inspected this module
    found = {call.name: call.result_type for call in step_calls(fulfil)}
    assert (found, EVALUATED) == ({"charge": int, "save": UNKNOWN, "*": int}, [])
