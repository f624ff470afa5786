"""Lets one test run with `Client` and with `AsyncClient`."""

import asyncio

import pytest

from chronosd import AsyncClient, Client

both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


def call(client, method="enqueue", argument="k", **options):
    """Calls a method of either client, and closes the client."""
    if isinstance(client, AsyncClient):
        return asyncio.run(getattr(client, method)(argument, **options))
    with client:
        return getattr(client, method)(argument, **options)
