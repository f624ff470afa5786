"""``chronosd help QUESTION`` lists the sections that answer it."""

import re
import sqlite3
import sys

import pytest
from markdown_it import MarkdownIt

from chronosd.cli.main import main
from chronosd.cli.manual import pages, section
from chronosd.cli.manual_search import REFERENCES, SYNONYMS, Section, best_sections, sections_of
from tests.support.manual.questions import QUESTIONS

PAGES = pages()


def answer(capsys, *words):
    assert main(["help", *words]) == 0
    return capsys.readouterr().out


def commands_in(text):
    """The words after ``chronosd help`` in each result."""
    return [line.split() for line in re.findall(r"^  \$ chronosd help (.*)$", text, re.MULTILINE)]


def ranked(question, *sections):
    return [section.heading for section, _ in best_sections(question, [*sections, *UNRELATED])]


UNRELATED = [Section("flow", 2, f"Heading {number}", "Nothing of interest.") for number in range(10)]


@pytest.mark.parametrize(("question", "heading"), QUESTIONS.items())
def test_a_question_finds_its_answer_first(question, heading, capsys):
    assert heading in answer(capsys, question).partition("\n")[0]


@pytest.mark.parametrize(
    "question", ["exactly once delivery", "backfill missed occurrences", "macOS support", "a class's method"]
)
def test_a_question_about_a_missing_feature_also_gets_the_table_of_workarounds(question, capsys):
    assert "faq: Not available" in answer(capsys, question)


def test_a_question_gets_the_same_sections_without_quotes_and_from_a_search_that_finds_no_line(capsys):
    question = "retry a failed job automatically"
    text = answer(capsys, question)
    assert len(commands_in(text)) == 5
    assert answer(capsys, *question.split()) == text
    assert answer(capsys, "--search", question) == text


def test_a_question_may_begin_with_the_name_of_a_command(capsys):
    assert "queue's length" in answer(capsys, "queue", "length").partition("\n")[0]


def test_a_question_may_name_an_option_but_a_misspelt_option_is_an_error(capsys):
    assert "--burst" in answer(capsys, "run", "--burst").partition("\n\n")[0]
    assert main(["help", "--serach", "timeout"]) == 2
    assert "--search" in capsys.readouterr().err


def test_a_word_that_resembles_a_page_gets_that_name_and_the_best_sections(capsys):
    assert main(["help", "retry"]) == 0
    out, err = capsys.readouterr()
    assert "did you mean 'retries'" in err
    assert len(commands_in(out)) == 5

    assert main(["help", "retry", "a", "job"]) == 0
    assert "did you mean" not in capsys.readouterr().err


def test_a_heading_without_text_is_no_result_and_an_excerpt_has_no_markup():
    table = "\n| key | use |\n|---|---|\n| a | **cancel** |\n\n```sh\nrun\n```\n"
    found = best_sections("cancel", [Section("faq", 2, "Cancel", "\n\n"), Section("flow", 2, "Keys", table)])
    assert [excerpt for _, excerpt in found] == ["key | use | a | cancel | run"]


def test_a_result_has_an_excerpt_and_the_command_that_opens_its_section(capsys):
    for result in answer(capsys, "cancel running task").split("\n\n"):
        first, *excerpt, _ = result.splitlines()
        (words,) = commands_in(result)
        opened = " ".join(answer(capsys, *words).replace("`", "").split())
        assert opened.startswith(first.partition(": ")[2].replace("`", ""))
        assert len(" ".join(excerpt).split()) > 10
        assert "cancel" in result.lower()


@pytest.mark.parametrize("page", PAGES)
def test_each_heading_of_a_page_is_a_section_that_its_anchor_opens(page):
    tokens = MarkdownIt("commonmark").parse(PAGES[page])
    headings = [tokens[n + 1].content for n, token in enumerate(tokens) if token.type == "heading_open"]
    _, *sections = found = list(sections_of(page, PAGES[page]))
    assert [part.heading for part in found] == headings
    for part in sections:
        assert section(page, part.anchor).startswith(f"# {part.heading}{part.text}"), (
            "an anchor is used twice"
        )


def test_a_section_is_shown_with_its_subsections_and_no_others(capsys):
    text = answer(capsys, "retries", "dead-letters")
    assert "What deletes tasks" in text
    assert "Backoff and timeouts" not in text
    assert "Subtasks and signals" not in answer(capsys, "django", "caches")


def test_the_faq_ranks_above_a_guide_and_a_guide_above_a_reference():
    same = [Section(page, 2, page, "Cancel it.") for page in ("replay", "enqueueing", "faq")]
    assert ranked("cancel", *same) == ["faq", "enqueueing", "replay"]
    assert PAGES.keys() >= REFERENCES


def test_the_pages_for_contributors_are_not_ranked():
    same = [Section(page, 2, page, "Cancel it.") for page in ("architecture", "contributing", "replay")]
    assert ranked("cancel", *same) == ["replay"]


def test_a_synonym_finds_the_manuals_word_in_any_inflection():
    assert ranked("revoking", Section("flow", 2, "Stop", "It is cancelled.")) == ["Stop"]
    assert [word for word in SYNONYMS if word not in "".join(PAGES.values())] == []


def test_stop_words_count_only_in_a_question_without_other_words():
    sections = Section("flow", 2, "Cron", "Start a job."), Section("flow", 2, "Stop", "Cancel it.")
    assert ranked("cancel a job", *sections) == ["Stop"]
    assert ranked("job", *sections) == ["Cron"]


def test_a_name_with_underscores_ranks_above_its_scattered_parts():
    sections = Section("flow", 2, "Parts", "ttl result"), Section("flow", 2, "Name", "Set `result_ttl` here.")
    assert ranked("result_ttl", *sections) == ["Name", "Parts"]


@pytest.mark.parametrize(
    "noise", ['"', "AND NOT", "NEAR(", "text:", "* ^ -", "_", "é 日本", "\udcff", "x " * 9999]
)
def test_a_question_is_never_read_as_a_query(noise):
    assert ranked(f"cancel {noise}", Section("flow", 2, "Stop", "Cancel it.")) == ["Stop"]


class WithoutFts5(sqlite3.Connection):
    """Names a module that no SQLite has, and so fails as a build without FTS5 does."""

    def executescript(self, script):
        return super().executescript(script.replace("fts5", "fts0"))


@pytest.fixture(params=["no FTS5", "no SQLite"])
def no_ranking(request, monkeypatch):
    if request.param == "no SQLite":
        monkeypatch.setitem(sys.modules, "sqlite3", None)
    else:
        monkeypatch.setattr(sqlite3, "connect", WithoutFts5)


@pytest.mark.usefixtures("no_ranking")
def test_without_fts5_help_says_so_and_searches_lines(capsys):
    lines = answer(capsys, "--search", "twice task")
    assert main(["help", "twice", "task"]) == 0
    out, err = capsys.readouterr()
    assert out == lines
    assert "lacks SQLite's FTS5" in err

    assert main(["help", "--search", "retry a failed job automatically"]) == 1
    assert re.search("lacks SQLite's FTS5.*no line of the manual", capsys.readouterr().err, re.DOTALL)
