"""An application whose tasks fail with a planted secret in their arguments, keys and errors."""

SECRET = "hunter2"
HANDLERS = f"""
import os, pathlib, time
from chronosd import RetryIn, SkipRetry, current_task, handler

here = pathlib.Path(__file__).parent
if (here.parent / "broken").exists():
    raise RuntimeError("{SECRET}")

def hold():
    while not (here.parent / "go").exists():
        time.sleep(0.02)

@handler("send", retry_on=())
def send(token: str):
    raise OSError(f"{{token}} was refused")

@handler("pay")
def pay(token: str):
    raise SkipRetry(f"{{token}}: declined")

@handler("sync", retry={{"base": 0.01, "cap": 0.01}})
def sync(token: str, failures: int):
    if current_task().retried < failures:
        raise KeyError(token)
    hold()

@handler("order")
def order(token: str, depth: int = 0):
    child = order.bind(token, depth - 1) if depth else send.bind(token)
    current_task().run("child", child)

@handler("nap")
def nap():
    current_task().sleep("nap", "1h")

@handler("poll")
def poll():
    mark = here / current_task().id
    delay = "1h" if mark.exists() else 1.1
    mark.touch()
    raise RetryIn(delay, "{SECRET}", charge=False)

@handler("flaky", retry={{"base": "6h", "cap": "6h", "jitter": 0}})
def flaky(fails: bool = True):
    assert not fails

@handler("stall")
def stall():
    raise RetryIn(0.2, charge=False)

@handler("ping")
def ping(fails: bool):
    assert not fails

@handler("hold")
def hold_a_slot():
    hold()

@handler("block")
async def block():
    hold()
"""


def codes(chat):
    """Returns the lines of each chat message, reduced to their news and code, such as ``New behind``."""
    return [
        [f"{line.partition(':')[0]} {line.partition(' (')[2].split(',')[0].rstrip(')')}" for line in lines]
        for lines in chat.messages
    ]
