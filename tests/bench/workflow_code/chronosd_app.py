"""The shapes in chronosd."""

from chronosd import Chain, Group, current_task, handler
from tests.bench.workflow_code.timing import medians_ms


@handler("one")
def one() -> int:
    return 1


@handler("steps", retention="1h")
def steps(count: int) -> int:
    return sum(current_task().step(f"step:{n}", one) for n in range(count))


@handler("parallel", retention="1h")
def parallel(count: int) -> int:
    return sum(current_task().run("all", group_of(count)))


@handler("sequence", retention="1h")
def sequence(count: int, queue: str = "default") -> int:
    child = one.using(queue=queue).bind()
    return sum(current_task().run(f"child:{n}", child) for n in range(count))


@handler("groups", retention="1h")
def groups(count: int) -> int:
    return sum(sum(current_task().run(f"group:{n}", group_of(3))) for n in range(count))


def group_of(count):
    group = Group()
    for _ in range(count):
        group.add(one.bind())
    return group


def _call(client, call, expected):
    return (lambda: client.result(client.enqueue(call)), expected)


def measure(client):
    chain = Chain()
    for _ in range(9):
        chain.then(one.bind())
    chain.then(one.bind(), retention="1h")
    shapes = {
        "10 steps": _call(client, steps.bind(10), 10),
        "100 children in parallel": _call(client, parallel.bind(100), 100),
        "a chain of 10": (lambda: client.result(client.enqueue_chain(chain)), 1),
        "10 children in sequence": _call(client, sequence.bind(10), 10),
        "100 children in sequence": _call(client, sequence.bind(100), 100),
    }
    return medians_ms(shapes)


def measure_wakes(client):
    """The three ways in which a parent is woken."""
    shapes = {
        "10 children in sequence": _call(client, sequence.bind(10), 10),
        "10 children in another queue": _call(client, sequence.bind(10, "other"), 10),
        "10 groups of 3 in sequence": _call(client, groups.bind(10), 30),
    }
    return medians_ms(shapes)
