"""Parents whose subtasks report the key and the priority that they have received."""

from chronosd import Chain, Group, current_task, handler


def _own():
    return [current_task().key, current_task().priority]


@handler("tenant:plain")
def plain() -> list:
    return _own()


@handler("tenant:off", key=False, priority=0)
def off() -> list:
    return _own()


@handler("tenant:computed", key=lambda key: key)
def computed(key: str | None) -> list:
    return _own()


@handler("tenant:collect")
def collect() -> list:
    return [*current_task().group_results(list), _own()]


@handler("tenant:parent", retention="1h")
def parent(child: str) -> list:
    if child == "enqueue":
        return current_task().step("enqueue", lambda: [plain.using(retention="1h").enqueue().id])
    if child == "first":
        return current_task().first("race", {"only": plain.bind()})[1]
    return current_task().run("child", CHILDREN[child]())


@handler("tenant:times", retention="1h")
def times() -> list:
    task = current_task()
    first = task.step("first", task.enqueued_at.isoformat)
    task.run("child", plain.bind())
    return [first, task.enqueued_at.isoformat(), task.attempt]


CHILDREN = {
    "call": plain.bind,
    "name": lambda: Chain().then("tenant:plain"),
    "other queue": lambda: plain.using(queue="other").bind(),
    "own values": lambda: plain.using(key="b", priority=-1).bind(),
    "own key": lambda: plain.using(key="b").bind(),
    "call turns off": lambda: plain.using(key=False, priority=0).bind(),
    "handler turns off": off.bind,
    "name turns off": lambda: Chain().then("tenant:off"),
    "function returns None": lambda: computed.bind(None),
    "ordered queue": lambda: plain.using(queue="ordered").bind(),
    "per_kind": lambda: parent.using(queue="kinds").bind("call"),
    "chain": lambda: Chain().then(plain.bind()).then(plain.bind()),
    "group": lambda: (
        Group()
        .add(plain.bind())
        .add(plain.using(queue="ordered").bind())
        .add_chain(Chain().then(plain.bind()).then(plain.bind()))
        .on_complete(collect.bind())
    ),
    "grandchild": lambda: parent.bind("call"),
    "grandchild in an ordered queue": lambda: parent.bind("ordered queue"),
}
FUNCTIONS = [plain, off, computed, collect, parent, times]
