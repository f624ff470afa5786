"""Secrets that libraries quote in their errors are neither shown nor stored."""

from contextlib import suppress

import httpx
import pytest
from pydantic import BaseModel, Field, ValidationError

from chronosd.config.passwords import mask_fields
from chronosd.handlers.outcome import describe, stack_of
from tests.support.rigs.attempts import Attempts

SECRET = "Xq7vR2mK9pL4wT8nB3cJ6hF1"
WEBHOOKS = [
    f"https://hooks.slack.com/services/T00000000/B00000000/{SECRET}",
    f"https://hooks.slack.com/triggers/T00000000/1234567890123/{SECRET}",
    f"https://discord.com/api/webhooks/123456789012345678/{SECRET}-_a",
    f"https://discord.com/api/v10/webhooks/123456789012345678/{SECRET}?wait=true",
    f"https://api.telegram.org/bot123456789:{SECRET}/sendMessage",
]


class Login(BaseModel):
    name: str = Field(min_length=3)
    password: str = Field(min_length=30)


class Signup(BaseModel):
    login: Login


def post(url):
    httpx.Response(404, request=httpx.Request("POST", url)).raise_for_status()


def sign_up(login):
    Signup(login=login)


@pytest.mark.parametrize(
    ("function", "argument"),
    [
        *((post, url) for url in WEBHOOKS),
        (sign_up, {"name": "ada", "password": SECRET}),
        (sign_up, {"password": SECRET[:20]}),
        (sign_up, {"note": "x" * 40, "password": SECRET[:20]}),
        (sign_up, {"password": SECRET + "x" * 40}),
    ],
)
def test_an_error_has_no_secret_when_it_is_shown_or_stored(function, argument):
    with pytest.raises((httpx.HTTPStatusError, ValidationError)) as raised:
        function(argument)
    assert SECRET[:8] in str(raised.value)

    def handler(task):
        with suppress(Exception):
            task.step("call", function, argument)
        task.sleep("pause", "1h")

    attempts = Attempts(handler)
    attempts.one()
    error = raised.value
    for text in (describe(error), stack_of(error), mask_fields(repr(str(error))), repr(attempts.fields)):
        assert "validation error" in text or "404" in text
        assert SECRET[:8] not in text


@pytest.mark.parametrize(
    "url",
    [
        "https://api.stripe.com/v1/payment_intents/pi_3MtwBwLkdIwHu7ix28a3tqPa/confirm",
        "https://www.googleapis.com/drive/v3/files/1BxiMVs0XRA5nFMdKvBdBZjgmUUqptlbs74OgvE2upms",
    ],
)
def test_ids_in_a_path_stay_readable(url):
    assert mask_fields(url) == url


def test_the_input_of_another_field_stays_readable():
    with pytest.raises(ValidationError) as raised:
        Login(name="al", password=SECRET)
    assert "input_value='al'" in describe(raised.value)
