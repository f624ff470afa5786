"""The manual as a static site, built by .site/build.py."""

import functools
import html
import re
import shutil
import subprocess
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from markdown_it import MarkdownIt

import chronosd
import chronosd.inspector
import chronosd.testing
from tests.support.daemons.daemon import ROOT
from tests.support.interfaces.browser import expect
from tests.support.manual.documents import DOCUMENTS
from tests.support.manual.questions import QUESTIONS
from tests.support.manual.reference import CLASSES, INTERNAL_MEMBERS
from tests.support.waiting import LONG_S, wait_until

pytestmark = [pytest.mark.site, pytest.mark.integration]

ORDER = re.findall(r"^\| \[([\w-]+)\]", DOCUMENTS["README"], re.MULTILINE)


def build(checkout, directory):
    command = [sys.executable, checkout / ".site/build.py", directory]
    return subprocess.run(command, capture_output=True, text=True, timeout=LONG_S, check=False)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    done = build(ROOT, directory)
    assert done.returncode == 0, done.stdout + done.stderr
    return directory


@pytest.fixture
def url(site):
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(QuietHandler, directory=site)) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *arguments):
        pass


def page_of(site, name):
    return (site / ("" if name == "README" else name) / "index.html").read_text()


def outline(markup):
    """The words of a page, and the elements that give them a structure."""
    markup = re.sub(r'<a class="headerlink".*?</a>', "", markup)
    structure = r"</?(?:h\d|[ou]l|li|table|tr|t[dh]|pre|code|em|strong|img|blockquote)"
    markup = re.sub(rf"({structure})\b[^>]*>", lambda tag: f" {html.escape(tag[1])} ", markup)
    return html.unescape(re.sub(r"<[^>]*>", "", markup)).split()


def test_the_site_reads_each_page_as_github_and_the_terminal_do(site):
    """Zensical's Markdown is not CommonMark: it needs an empty line before a list, for example."""
    commonmark = MarkdownIt("commonmark").enable("table")
    for name, text in DOCUMENTS.items():
        (article,) = re.findall(r"<article.*?</article>", page_of(site, name), re.DOTALL)
        assert outline(article) == outline(commonmark.render(text)), name


def test_next_leads_from_the_front_page_through_all_pages_in_the_order_of_the_readme(site):
    for name, following in zip(["README", *ORDER[:-1]], ORDER, strict=True):
        assert re.search(rf'<link rel="next" href="(\.\./|\./)?{following}/"', page_of(site, name)), name


def test_the_navigation_shows_titles_and_begins_with_installation_and_the_tutorial(site):
    links = re.findall(
        r'<a href="([^"#]*)" class="md-nav__link[^>]*>(.*?)</a>', page_of(site, "README"), re.S
    )
    titles = {path.strip("./"): " ".join(outline(title)) for path, title in links}
    assert list(titles)[:3] == ["", "install", "tutorial"]
    assert titles["flow"] == "Flow control"
    assert not titles.keys() & titles.values()


def reference_of(site):
    return "".join(path.read_text() for path in site.glob("reference/*/index.html"))


def test_the_api_reference_has_every_public_name_and_no_internal_member(site):
    documented = set(re.findall(r'<h\d id="(chronosd\.[\w.]+)"', reference_of(site)))
    for module in (chronosd, chronosd.inspector, chronosd.testing, chronosd.hooks):
        for name in module.__all__:
            assert {f"chronosd.{name}", f"{module.__name__}.{name}"} & documented, name
    for name in CLASSES:
        members = {member for member in dir(getattr(chronosd, name)) if not member.startswith("_")}
        missing = {member for member in members if f"chronosd.{name}.{member}" not in documented}
        assert missing == INTERNAL_MEMBERS.get(name, set()), name


def test_the_api_reference_shows_types_and_the_values_of_defaults(site):
    text = html.unescape(re.sub(r"<[^>]*>", "", reference_of(site)))
    assert "timeout: str | float | timedelta = 2.0," in text  # a constant in the source
    assert "deadline_at: float | None\n" in text  # annotated only in the constructor
    assert re.findall(r"```|:(?:class|func|meth):|\bdefault: +[A-Z]+_[A-Z_]+", text) == []


def test_the_api_reference_shows_what_a_caller_sees_and_not_the_implementation(site):
    text = " ".join(html.unescape(re.sub(r"<[^>]*>", "", reference_of(site))).split())
    assert "use(headers: Headers) -> AbstractContextManager[None]" in text  # a generator in the source
    assert "kind (Any" not in text  # only the overloads have its types
    assert re.findall(r"\b(?:BlockingClient|_Recording|ClientPair|Declaration)\b", text) == []
    assert "Bases: EnqueueError, ValueError" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "target", "missing"),
    [("chronosd/docs/flow.md", "absent.md", "page"), ("README.md", "chronosd/docs/flow.md#absent", "anchor")],
)
def test_a_broken_link_or_anchor_fails_the_build(tmp_path, file, target, missing):
    for folder in (".site", "chronosd"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    with (tmp_path / file).open("a") as text:
        text.write(f"\nSee [this]({target}).\n")

    done = build(tmp_path, tmp_path / "site")
    assert done.returncode != 0
    assert f"{missing} does not exist" in done.stdout + done.stderr
    assert not (tmp_path / "site").exists()


@pytest.fixture
def page(chromium, url):
    """A tab that blocks requests to other hosts. The test fails if there was one."""
    foreign = []

    def block(route):
        foreign.append(route.request.url)
        route.abort()

    with chromium.new_context() as context:
        context.set_default_timeout(LONG_S * 1000)
        context.route(lambda address: not address.startswith(url), block)
        yield context.new_page()
    assert foreign == []


@pytest.mark.browser
@pytest.mark.slow
def test_a_reader_sees_the_picture_searches_and_follows_a_result(page, url):
    page.goto(url)
    assert page.locator("article img").evaluate("picture => picture.naturalWidth") > 0

    page.locator(".md-search__button").click()
    page.get_by_role("combobox").fill("dead letter")
    page.locator("a[href*='retries/'][href$='#dead-letters']").click()
    page.wait_for_url("**#dead-letters")
    expect(page.locator("h2#dead-letters")).to_be_in_viewport()
    expect(page.locator("article pre .k").first).to_be_attached()  # a highlighted keyword


@pytest.mark.browser
def test_the_search_answers_questions_and_finds_names_and_unfinished_words(page, url):
    """This is in the gate, because the search worker depends on messages that Zensical does not document."""
    held = []
    page.route("**/workers/search*", lambda route: held.append(route))
    page.goto(url)
    page.locator(".md-search__button").click()
    page.get_by_role("combobox").fill("sched")  # a reader may type before the worker is ready
    wait_until(lambda: page.get_by_text("Loading search").is_visible() and held)[0].continue_()
    first = page.get_by_role("option").first
    first.wait_for()  # for up to LONG_S, because the worker has to build its index
    expect(first.locator("h2")).to_contain_text("chedul")

    typed = {"idempoten": "idempotency", "sql": "SQL", "wait_idle": "wait_idle"}
    for question, heading in {**typed, "timeout": "How do I set a timeout", **QUESTIONS}.items():
        page.get_by_role("combobox").fill(question)
        expect(first.locator("h2")).to_contain_text(heading)

    page.get_by_role("combobox").fill("sentinel")
    expect(first.locator("h2 mark")).to_have_text("Sentinel")

    page.get_by_role("combobox").fill("cancel")
    expect(first).to_contain_text("How do I cancel")
    for result in page.get_by_role("option").all()[:5]:
        assert not re.search("reference|replay", result.get_attribute("href"))

    page.get_by_role("combobox").fill("calling tasks")  # a heading without text
    expect(first).to_contain_text("How do I call")
    assert "Calling tasks" not in page.get_by_role("option").locator("h2").all_inner_texts()

    page.get_by_role("combobox").fill("zzz")
    expect(page.get_by_text("No results")).to_be_visible()


@pytest.mark.browser
@pytest.mark.slow
def test_pages_with_a_picture_code_and_wide_tables_fit_a_phone(page, url):
    page.set_viewport_size({"width": 390, "height": 800})
    for path in ("", "configuration/", "reference/task/"):
        page.goto(url + path)
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, path
