"""The examples in replay.md print what the page shows, and end as it says."""

import re

import pytest

from chronosd import State, Worker
from tests.support.manual.documents import DOCUMENTS, blocks, execute
from tests.support.waiting import wait_until

EXAMPLES = re.findall(
    r"```python\n(@handler[^`]*?def (\w+)[^`]*)```\n\n```text\n([^`]*)```", DOCUMENTS["replay"]
)
DEAD_LETTERS = {
    "slow": "compensated",
    "convert": "compensated",
}
"""Their decisions. The other examples succeed."""


def test_each_handler_of_the_page_has_its_output():
    assert len(EXAMPLES) == DOCUMENTS["replay"].count("\n@handler") > len(DEAD_LETTERS)


@pytest.mark.slow
@pytest.mark.parametrize(("source", "name", "output"), EXAMPLES, ids=[name for _, name, _ in EXAMPLES])
def test_an_example_prints_its_output(source, name, output, client, inspector, redis_url, namespace):
    printed = []
    names = {"__name__": __name__, "print": lambda *words: printed.append(" ".join(map(str, words)))}
    execute(blocks("replay", "python")[0] + source, names)
    options = {"forward_interval": "20ms", "retry": {"base": "10ms", "cap": "10ms"}}
    with Worker([names[name]], redis=redis_url, namespace=namespace, **options):
        task = client.enqueue(names[name].bind(), retention="1h")
        wait_until(lambda: client.status(task).done)
    found = inspector.find_task(task.id)
    assert printed == output.splitlines()
    assert found.state is (State.ARCHIVED if name in DEAD_LETTERS else State.COMPLETED)
    assert found.decision == DEAD_LETTERS.get(name)
