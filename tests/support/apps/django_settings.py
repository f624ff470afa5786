"""Django's settings for a test that needs no project."""

import pytest
from django.conf import UserSettingsHolder, global_settings, settings
from django.core.cache import caches
from django.db import connections
from django.urls import set_urlconf


@pytest.fixture
def default_settings(monkeypatch):
    """Django's defaults, whether or not an earlier test has configured the settings. They may be changed."""
    for handler in (caches, connections):  # these remember the settings
        monkeypatch.setattr(handler, "__dict__", vars(type(handler)()))
    before, settings._wrapped = settings._wrapped, UserSettingsHolder(global_settings)
    settings.DATABASES = {}  # Django would change the default in place
    yield settings
    set_urlconf(None)
    settings._wrapped = before
