"""``rediss://``: both runners over TLS, and what they must not trust."""

import asyncio
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from chronosd import AsyncClient, Client
from chronosd.broker.commands import redis_command
from chronosd.broker.connection.addresses import ResolvedAddress
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.probe import probe
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.connection.target import parse
from chronosd.errors import BrokerUnavailable
from tests.support.servers.cluster import Cluster
from tests.support.servers.tls import CERTIFICATE, KEY, TlsEnd
from tests.support.waiting import DEADLINE_S, LONG_S, ends_at_deadline

TRUSTED = f"ssl_ca_certs={CERTIFICATE}"


@pytest.fixture
def end(redis_url: str) -> Iterator[TlsEnd]:
    with TlsEnd(redis_url) as one:
        yield one


def ask(
    url: str,
    *,
    asynchronous: bool,
    resolved_address: ResolvedAddress | None = None,
    times: int = 1,
    timeout_s: float = LONG_S,
) -> bytes:
    async def main() -> bytes:
        runner = AsyncRunner(url, timeout_s=timeout_s)
        try:
            for _ in range(times):
                answer: bytes = await runner.run(redis_command("ECHO", "x"))
            return answer
        finally:
            await runner.aclose()

    if asynchronous:
        return asyncio.run(main())
    runner = SyncRunner(url, timeout_s=timeout_s, resolved_address=resolved_address)
    try:
        for _ in range(times):
            answer: bytes = runner.run(redis_command("ECHO", "x"))
        assert len(runner._idle) == 1
        return answer
    finally:
        runner.close()


both = pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])


@both
def test_a_server_with_a_trusted_certificate_is_talked_to(end: TlsEnd, asynchronous: bool) -> None:
    assert ask(end.url(TRUSTED), asynchronous=asynchronous, times=3) == b"x"


@both
@pytest.mark.parametrize("query", ["", "ssl_cert_reqs=required"])
def test_a_certificate_that_nobody_vouches_for_is_refused(
    end: TlsEnd, asynchronous: bool, query: str
) -> None:
    with pytest.raises(BrokerUnavailable, match="certificate verify failed") as caught:
        ask(end.url(query), asynchronous=asynchronous)
    assert not caught.value.maybe_enqueued


@both
def test_a_certificate_for_another_name_is_refused_unless_told_otherwise(
    end: TlsEnd, asynchronous: bool
) -> None:
    for query in (TRUSTED, f"{TRUSTED}&ssl_cert_reqs=optional"):
        with pytest.raises(BrokerUnavailable, match="certificate verify failed"):
            ask(end.url(query, host="127.0.0.1"), asynchronous=asynchronous)
    for query in (f"{TRUSTED}&ssl_check_hostname=false", "ssl_cert_reqs=none", "ssl_cert_reqs=CERT_NONE"):
        assert ask(end.url(query, host="127.0.0.1"), asynchronous=asynchronous) == b"x"


@both
def test_a_server_that_wants_a_certificate_of_the_client_gets_it(redis_url: str, asynchronous: bool) -> None:
    with TlsEnd(redis_url, for_members=True) as end:
        own = f"{TRUSTED}&ssl_certfile={CERTIFICATE}&ssl_keyfile={KEY}"
        assert ask(end.url(own), asynchronous=asynchronous) == b"x"
        with pytest.raises(BrokerUnavailable):
            ask(end.url(TRUSTED), asynchronous=asynchronous)


def test_a_probed_address_is_connected_to_and_the_name_still_checked(end: TlsEnd) -> None:
    resolved_address = probe(end.url(TRUSTED), None, 5)
    assert resolved_address == ("localhost", end.port, "127.0.0.1")
    assert ask(end.url(TRUSTED), asynchronous=False, resolved_address=resolved_address) == b"x"


@both
def test_a_server_that_never_answers_the_handshake_costs_the_deadline(asynchronous: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        url = f"rediss://127.0.0.1:{mute.getsockname()[1]}/0"
        with ends_at_deadline(), pytest.raises(BrokerUnavailable):
            ask(url, asynchronous=asynchronous, timeout_s=DEADLINE_S)


@both
def test_the_option_ssl_turns_tls_on(end: TlsEnd, asynchronous: bool) -> None:
    assert ask(f"redis://localhost:{end.port}?ssl=true&{TRUSTED}", asynchronous=asynchronous) == b"x"


@both
def test_the_lowest_version_and_the_ciphers_apply(end: TlsEnd, asynchronous: bool) -> None:
    end._context.maximum_version = ssl.TLSVersion.TLSv1_2
    end._context.set_ciphers("ECDHE+AES256")
    fitting = "ssl_min_version=771&ssl_ciphers=AES256"
    assert ask(end.url(f"{TRUSTED}&{fitting}"), asynchronous=asynchronous) == b"x"
    for option in ("ssl_min_version=772", "ssl_min_version=TLSv1_3", "ssl_ciphers=AES128"):
        with pytest.raises(BrokerUnavailable):
            ask(end.url(f"{TRUSTED}&{option}"), asynchronous=asynchronous)


def test_verify_flags_are_set_and_cleared() -> None:
    query = "ssl_include_verify_flags=VERIFY_X509_STRICT&ssl_exclude_verify_flags=[VERIFY_X509_TRUSTED_FIRST]"
    flags = parse(f"rediss://h?{query}").ssl_context().verify_flags
    assert ssl.VERIFY_X509_STRICT in flags
    assert ssl.VERIFY_X509_TRUSTED_FIRST not in flags


@both
def test_certificates_are_loaded_once_and_again_when_their_file_changes(
    end: TlsEnd, tmp_path: Path, asynchronous: bool
) -> None:
    file = tmp_path / "ca.pem"
    url = end.url(f"ssl_ca_certs={file}")
    with pytest.raises(BrokerUnavailable, match=r"cannot read .*ca.pem \(ssl_ca_certs\): No such file"):
        ask(url, asynchronous=asynchronous)
    file.write_bytes(CERTIFICATE.read_bytes())
    for _ in range(2):
        ask(url, asynchronous=asynchronous)
    assert parse(url).ssl_context().session_stats()["connect"] == 2
    file.write_text("no certificate")
    with pytest.raises(BrokerUnavailable, match="cannot use ssl_ca_certs"):
        ask(url, asynchronous=asynchronous)


def test_nodes_that_announce_addresses_may_have_a_certificate_for_the_name_in_the_url(tmp_path: Path) -> None:
    with ExitStack() as stack:
        ports = []

        def before(url: str) -> int:
            ports.append(stack.enter_context(TlsEnd(url)).port)
            return ports[-1]

        cluster = stack.enter_context(Cluster(tmp_path, before=before))
        url = f"rediss+cluster://localhost:{ports[0]}?{TRUSTED}"
        tasks = [("k", {}, {"queue": cluster.queue_on(node)}) for node in cluster.primaries]
        with Client(url, timeout=LONG_S) as client:
            assert len(client.enqueue_many(tasks)) == 3
        assert len(asyncio.run(AsyncClient(url, timeout=LONG_S).enqueue_many(tasks))) == 3
