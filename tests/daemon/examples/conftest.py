"""Fixtures for the manual's examples."""

import pytest
import yaml


@pytest.fixture
def in_project(redis_url, namespace, tmp_path_factory, monkeypatch):
    """Changes to a directory whose chronos.yaml names the test's server and namespace."""
    folder = tmp_path_factory.mktemp("project")
    config = {"redis": redis_url, "namespace": namespace, "queues": ["default"], "handlers": ["tasks"]}
    (folder / "chronos.yaml").write_text(yaml.safe_dump(config))
    monkeypatch.chdir(folder)
