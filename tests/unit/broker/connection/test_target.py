"""URLs of servers are read as redis-py reads them, and so are those of Valkey's clients and Celery."""

import pytest
from redis.connection import parse_url

from chronosd import Client
from chronosd.broker.connection.target import parse
from chronosd.config.redis_url import check_url, url_warnings
from chronosd.errors import ConfigError


@pytest.mark.parametrize(
    "url",
    [
        "redis://localhost",
        "redis://h/",
        "redis://h/3/",
        "redis://",
        "redis://h:1/2#note",
        "redis:///2",
        "redis://:p w@:7/2",
        "redis://:123@h",
        "redis://h:1/15",
        "redis://h/2?db=0",
        "rediss://us%40er:p%23%2Fw@[::1]:6380/1?ssl_ca_certs=%2Fa%20b&ssl_cert_reqs=none",
        "redis://:pw@h?username=ada",
        "redis://ada@h?password=a%2Bb",
        "redis://h?password=first&password=second&protocol=3",
        "unix:///run/a%20b.sock",
        "unix://ada:pw@/run/redis.sock?db=2",
    ],
)
def test_a_url_means_what_it_means_to_redis_py(url: str) -> None:
    expected = parse_url(url)
    target = parse(url, "given")
    assert (target.host, target.port) == (expected.get("host", "localhost"), expected.get("port", 6379))
    assert (target.path, target.db) == (expected.get("path", ""), int(expected.get("db", 0)))
    login = target.credentials.get(1)
    assert login.username == expected.get("username")
    assert login.password == expected.get("password", "given")
    assert target.tls == {name: value for name, value in expected.items() if name.startswith("ssl_")}


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("rediss://h?ssl_cert_reqs=maybe", "must have none, optional or required after ssl_cert_reqs="),
        ("redis://h?db=a", "must have a database number after db="),
        ("rediss://h?ssl_min_version=9", "must have a TLS version such as TLSv1_3 after ssl_min_version="),
        ("redis://h?ssl=ture", "must have true or false after ssl="),
        ("redis+cluster://h?db=1", "must not name a database: a cluster has only database 0"),
        (
            "embedded://",
            "embedded:// is not supported here; use the unix:// URL of the embedded server's socket",
        ),
    ],
)
def test_what_is_wrong_with_a_url_is_told_when_it_is_read(url: str, problem: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(url)
    assert str(caught.value) == f"the URL of Redis: {problem}"


@pytest.mark.parametrize(
    ("pasted", "canonical"),
    [
        (" redis://h/1\r\n", "redis://h/1"),
        ("valkey://h/1", "redis://h/1"),
        ("valkeys://:pw@h", "rediss://:pw@h"),
        ("redis://:pw@h?ssl=True", "rediss://:pw@h?ssl=True"),
        ("redis+cluster://a,b?tls=1", "rediss+cluster://a,b?tls=1"),
        ("redis+socket:///run/r.sock?virtual_host=2", "unix:///run/r.sock?db=2"),
        ("sentinel://a;sentinel://b:1?master_name=m", "redis+sentinel://a,b:1/m"),
        (
            "sentinel://:p;w@a:1/2;sentinel://:p;w@b:1/2?master_name=m&sentinel_password=s",
            "redis+sentinel://:p;w@a:1,b:1/m/2?sentinel_password=s",
        ),
    ],
)
def test_urls_of_other_programs_are_understood(pasted: str, canonical: str) -> None:
    assert check_url(pasted) == parse(pasted).url == canonical


def test_celerys_sentinel_url_needs_the_name_of_the_master() -> None:
    with pytest.raises(ConfigError, match=r"add \?master_name=mymaster"):
        Client("sentinel://a;sentinel://b")


@pytest.mark.parametrize("option", ["ssl_cert_reqs=required", "ssl_ca_certs=/ca.pem", "sslmode=require"])
@pytest.mark.parametrize("url", ["redis://:pw@h", "redis+sentinel://:pw@h/m", "redis+cluster://:pw@h"])
def test_a_url_that_asks_for_protection_never_connects_in_clear(url: str, option: str) -> None:
    with pytest.raises(ValueError, match="must begin with rediss"):
        check_url(f"{url}?{option}")


@pytest.mark.parametrize(
    ("url", "warning"),
    [
        ("redis://h?socket_timeout=5", "the client's own timeout"),
        ("redis://h?decode_responses=True", "decodes replies itself"),
        ("redis://h?ssl_cert_reqs=none", "not encrypted"),
        ("rediss://h?ssl_ca_certs=/nowhere", "cannot find /nowhere"),
        ("redis://h?db=1&db=2", "is repeated"),
        ("redis+sentinel://h/m/2?db=3", "the path already selects the database"),
    ],
)
def test_an_option_without_effect_causes_a_warning(url: str, warning: str) -> None:
    (line,) = url_warnings(url)
    assert warning in line


def test_a_client_logs_such_a_warning_once(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        Client("redis://h?protocol=3&db=1")
    assert caplog.messages == [
        "the URL of Redis: option 'protocol' has no effect: chronosd always uses RESP2"
    ]


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("redis://h?database=3", "'database'; remove it, or did you mean db"),
        ("rediss://h?ssl_ca_cert=/a", "or did you mean ssl_ca_certs"),
        ("redis+sentinel://h/m?sentinel_pass=hunter2", "or did you mean sentinel_password"),
        ("redis://h?port=6380", "'port'; remove it"),
        ("unix:///run/r.sock?colour=red", "'colour'; remove it"),
    ],
)
def test_an_unknown_option_is_refused(url, remedy):
    with pytest.raises(ConfigError, match=remedy) as raised:
        Client(url)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("option", ["socket_connect_timeout=5s", "ssl=None"])
def test_a_harmless_option_that_cannot_be_read_is_only_warned_of(option):
    assert parse(f"redis://h?{option}").ssl_context() is None
    assert "has no effect" in url_warnings(f"redis://h?{option}")[0]
