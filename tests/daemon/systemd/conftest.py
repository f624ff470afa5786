"""Fixtures of the tests under systemd."""

from collections.abc import Iterator

import pytest
import redis as redis_py


@pytest.fixture
def login(redis: redis_py.Redis, namespace: str) -> Iterator[tuple[str, str]]:
    """A user of the server and its password."""
    user, password = f"user-{namespace}", f"secret-{namespace}"
    redis.acl_setuser(user, enabled=True, passwords=[f"+{password}"], keys=["*"], commands=["+@all"])
    yield user, password
    redis.acl_deluser(user)
