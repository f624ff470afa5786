"""A stand-in for OpenAI's streamed chat completions, on loopback, which gives scripted replies."""

import json
import os
import threading
from collections import deque
from contextlib import asynccontextmanager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from tests.support.waiting import LONG_S


class Reply(NamedTuple):
    words: tuple[str, ...] = ()
    refunds: tuple[int, ...] = ()
    """The orders for which the model calls the tool ``refund``."""
    finish_reason: str = "stop"
    hangs: bool = False
    """Whether the reply waits for ``release`` after its words."""


class Refusal(NamedTuple):
    status: int
    retry_after: str | None = None


class ModelProvider(ThreadingHTTPServer):
    """Answers each request with the next item of ``script``, and keeps its body in ``requests``."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Completion)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.script = deque()
        self.requests = []
        self.release = threading.Event()


class _Completion(BaseHTTPRequestHandler):
    def do_POST(self):
        reply = self.server.script.popleft()
        self.server.requests.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        with suppress(ConnectionError):  # the caller was stopped or killed
            self.refuse(reply) if isinstance(reply, Refusal) else self.stream(reply)

    def refuse(self, refusal):
        self.send_response(refusal.status)
        if refusal.retry_after is not None:
            self.send_header("Retry-After", refusal.retry_after)
        self.end_headers()
        self.wfile.write(b'{"error": {"message": "refused"}}')

    def stream(self, reply):
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        self.send_chunk({"role": "assistant"})
        for word in reply.words:
            self.send_chunk({"content": word})
        if reply.hangs:
            self.server.release.wait(LONG_S)
        for index, order in enumerate(reply.refunds):
            function = {"name": "refund", "arguments": '{"order": '}
            call = {"index": index, "id": f"call_{order}", "type": "function", "function": function}
            self.send_chunk({"tool_calls": [call]})
            self.send_chunk({"tool_calls": [{"index": index, "function": {"arguments": f"{order}}}"}}]})
        self.send_chunk({}, "tool_calls" if reply.refunds else reply.finish_reason)
        self.wfile.write(b"data: [DONE]\n\n")

    def send_chunk(self, delta, finish_reason=None):
        choices = [{"index": 0, "delta": delta, "finish_reason": finish_reason}]
        chunk = {"id": "1", "object": "chat.completion.chunk", "created": 1, "model": "m", "choices": choices}
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

    def log_message(self, *_):
        pass


@contextmanager
def model_provider():
    with ModelProvider() as provider:
        thread = threading.Thread(target=provider.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield provider
        finally:
            provider.release.set()
            provider.shutdown()
            thread.join()


@asynccontextmanager
async def sdk():
    """A lifespan whose client reaches only the mock at ``$MODEL_PROVIDER``. It has the SDK's own retries."""
    import openai  # optional, and slow to import

    http = openai.DefaultAsyncHttpxClient(trust_env=False)
    url = os.environ["MODEL_PROVIDER"]
    async with openai.AsyncOpenAI(base_url=url, api_key="mock", timeout=LONG_S, http_client=http) as client:
        yield client
