"""The endpoint in the manual that sends a task's progress to browsers, behind a real web server."""

import json
import socket
import threading
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import uvicorn
from starlette.applications import Starlette

from chronosd import AsyncClient, Client, connect
from tests.support.daemons.daemon import Daemon
from tests.support.manual.documents import blocks, execute
from tests.support.waiting import LONG_S

HANDLERS = """
    import asyncio
    from pathlib import Path

    async def count(task):
        task.progress(1, 2)
        while not Path(task.args).exists():
            await asyncio.sleep(0.01)
        task.progress(2, 2)
"""


def test_a_browser_is_sent_each_change_until_the_task_has_ended(
    daemon: Callable[..., Daemon], redis_url: str, namespace: str
) -> None:
    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        async with AsyncClient(redis_url, namespace=namespace, timeout=LONG_S) as client:
            with connect(client):
                yield

    names: dict[str, Any] = {"app": Starlette(lifespan=lifespan)}
    (example,) = (block for block in blocks("fastapi", "python") if "text/event-stream" in block)
    execute(example, names)
    one = daemon(handlers=HANDLERS, config={"handlers": {"count": "handlers:count"}}).start()
    go = one.directory / "go"
    with (
        Client(redis_url, namespace=namespace, timeout=LONG_S) as client,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        task = client.enqueue("count", str(go), retention="1h")
        server = uvicorn.Server(uvicorn.Config(names["app"], log_config=None))
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listener]})
        thread.start()
        try:
            address = f"http://127.0.0.1:{listener.getsockname()[1]}/tasks/{task.id}/events"
            with urllib.request.urlopen(address, timeout=LONG_S) as response:
                assert response.headers["content-type"].startswith("text/event-stream")
                changes = []
                for line in response:
                    if line.startswith(b"data: "):
                        changes.append(json.loads(line.removeprefix(b"data: ")))
                        if changes[-1] == ["active", 1, 2]:
                            go.touch()
        finally:
            server.should_exit = True
            thread.join()
    assert ["active", 1, 2] in changes
    assert changes[-1] == ["completed", 2, 2]
