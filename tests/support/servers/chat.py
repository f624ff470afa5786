"""Stand-ins for a chat's webhook and for a mail server, on loopback, which keep what they have accepted."""

import email
import json
import socketserver
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.waiting import LONG_S

TOKEN = "t0ken-of-the-chat"


class Chat(ThreadingHTTPServer):
    """A fake chat webhook. ``mode`` is ``accept``, ``refuse`` or ``hang``; only ``accept`` keeps posts."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Webhook)
        self.address = f"127.0.0.1:{self.server_port}"
        self.url = f"json://{self.address}/{TOKEN}?rto={LONG_S}&cto={LONG_S}"
        self.mode = "accept"
        self.answer = b"ok"
        self.requests = 0
        self.posts = []
        self.release = threading.Event()

    @property
    def messages(self):
        """The lines of each message in Apprise's JSON form, without its footer."""
        return [post["message"].splitlines()[:-1] for post in self.posts]


class TlsChat(Chat):
    """A `Chat` with TLS, whose certificate only the tests trust."""

    def __init__(self):
        super().__init__()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(CERTIFICATE, KEY)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = self.url.replace("json://127.0.0.1", "jsons://localhost")


class _Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        chat, body = self.server, self.rfile.read(int(self.headers.get("content-length", 0)))
        mode = chat.mode
        chat.requests += 1
        if mode == "hang":
            chat.release.wait(LONG_S)
            return
        if mode == "accept":
            chat.posts.append(json.loads(body or "{}"))
        self.send_response(200 if mode == "accept" else 503)
        self.end_headers()
        self.wfile.write(chat.answer)

    do_GET = do_POST  # noqa: N815 - the name that http.server calls

    def log_message(self, *_):
        pass


class MailServer(socketserver.TCPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Smtp)
        self.url = f"mailto://127.0.0.1:{self.server_address[1]}?from=daemon@shop.test&to=ops@shop.test"
        self.mails = []
        self.unknown = set()
        """The recipients that the server rejects with the status 550."""


class _Smtp(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            verb = line[:4].upper()
            if verb == b"RCPT" and any(address.encode() in line for address in self.server.unknown):
                self.wfile.write(b"550 no such user\r\n")
                continue
            if verb == b"DATA":
                self.wfile.write(b"354 go on\r\n")
                self.server.mails.append(
                    email.message_from_bytes(b"".join(iter(self.rfile.readline, b".\r\n")))
                )
            self.wfile.write(b"221 bye\r\n" if verb == b"QUIT" else b"250 ok\r\n")


@contextmanager
def serving(server):
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    with server:
        try:
            yield server
        finally:
            getattr(server, "release", threading.Event()).set()
            server.shutdown()
            thread.join()
