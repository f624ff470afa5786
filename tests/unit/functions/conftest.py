from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture
