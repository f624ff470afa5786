"""No test with a server depends on a default timeout by accident: it would expire on a busy machine."""

import ast

from tests.support.daemons.daemon import ROOT

CONNECTING = {
    "Client",
    "AsyncClient",
    "Inspector",
    "SyncRunner",
    "AsyncRunner",
    "sync_runner",
    "async_runner",
}


def test_every_client_and_runner_of_the_tests_names_its_timeout():
    files = [
        file for name in ("broker", "daemon", "support") for file in (ROOT / "tests" / name).rglob("*.py")
    ]
    without = [
        f"{file.relative_to(ROOT)}:{node.lineno}"
        for file in files
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func).removesuffix(".from_config") in CONNECTING
        and not any(keyword.arg in ("timeout", "timeout_s", None) for keyword in node.keywords)
    ]
    assert without == [], "pass LONG_S, or DEFAULT_TIMEOUT_S if the default is the subject"
