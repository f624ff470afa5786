"""An operator at a console without a daemon or a browser: reads pages, and submits their own forms."""

import html
import re
from pathlib import Path

from chronosd.config.load import parse
from chronosd.config.users import User, hash_password, write_users
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.web.console.app import build
from chronosd.web.console.guard import Guard
from tests.support.interfaces.views import form_with
from tests.support.interfaces.visitor import Answer, Visitor


def operator_at(url: str, namespace: str, directory: Path, queues: str = "[default]") -> Visitor:
    """Makes a console, and logs in. Consoles with one ``directory`` accept each other's sessions."""
    if not (directory / "users").exists():
        write_users(directory / "users", {"anna": User("anna", "operate", hash_password("correct horse"))})
    text = f"""
        redis: {url}
        namespace: {namespace}
        queues: {queues}
        handlers: {{k: m:f}}
        http: {{listen: "127.0.0.1:9980", console: true, users_file: users}}
    """
    spec = ConsoleSpec(parse(text, source="chronos.yaml", base=directory, env={}), url, b"s" * 32, b"")
    browser = Visitor(Guard(build(SharedStatus(), spec), spec))
    assert browser.post("/login", [("name", "anna"), ("password", "correct horse")]).status == 303
    return browser


def button(page: Answer, do: str) -> list[tuple[str, str]]:
    """Returns the fields that the page's first button for an action submits."""
    return [*form_with(page, f'name="do" value="{do}"'), ("do", do)]


def confirmation(question: Answer) -> list[tuple[str, str]]:
    """Returns the fields that a confirmation page submits."""
    return form_with(question, 'name="sure"')


def notice_after(browser: Visitor, answer: Answer) -> str:
    """Follows an action's redirect, and returns the text of the notice on that page."""
    assert answer.status == 303, answer.text
    page = browser.get(answer.leads_to.removeprefix(f"http://{browser.host}"))
    found = re.search(r'<p class="notice[^>]*>(.*?)</p>', page.text, re.DOTALL)
    return html.unescape(re.sub("<[^>]+>", "", found[1])) if found else ""


def submit(browser: Visitor, form: list[tuple[str, str]]) -> str:
    """Submits a form, confirms its question if it has one, and returns the notice."""
    answer = browser.post("/do", form)
    if answer.status == 200:
        answer = browser.post("/do", confirmation(answer))
    return notice_after(browser, answer)
