"""`Client` in programs that gevent or eventlet has patched."""

import subprocess
import sys

import pytest

from tests.support.servers.plain_client import connect
from tests.support.servers.tls import CERTIFICATE, TlsEnd
from tests.support.waiting import LONG_S

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all(); from gevent.pool import Pool",
    "eventlet": "import eventlet; eventlet.monkey_patch(); from eventlet import GreenPool as Pool",
}
PROGRAM = """
import ssl, sys
from chronosd import Client

contexts, create = [], ssl.create_default_context
ssl.create_default_context = lambda **options: contexts.append(options) or create(**options)
client = Client(sys.argv[1], timeout=60)
list(Pool(10).imap(client.enqueue, ["k"] * 30))
print(len(contexts))
"""


@pytest.mark.parametrize("library", PATCHES)
def test_greenlets_enqueue_over_tls_and_load_the_certificates_once(library, fresh_server):
    with TlsEnd(fresh_server.url) as end:
        command = [sys.executable, "-c", PATCHES[library] + PROGRAM, end.url(f"ssl_ca_certs={CERTIFICATE}")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LONG_S, check=False)
    assert done.stdout == "1\n", done.stderr
    with connect(f"{fresh_server.url}?db=7") as redis:
        assert redis.xlen("chronos:{default}:stream") == 30
