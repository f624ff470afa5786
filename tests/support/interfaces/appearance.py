"""Checks that a page of the console is legible and accessible, and fits its window."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.sync_api import Page

CONTRAST = """() => {
  const parse = (text) => text.match(/[\\d.]+/g).map(Number);
  const light = ([r, g, b]) => [r, g, b].map((one) => one / 255)
    .map((one) => (one <= 0.04045 ? one / 12.92 : ((one + 0.055) / 1.055) ** 2.4))
    .reduce((sum, one, place) => sum + one * [0.2126, 0.7152, 0.0722][place], 0);
  const behind = (node) => {
    for (; node; node = node.parentElement) {
      const colour = parse(getComputedStyle(node).backgroundColor);
      if (colour.length < 4 || colour[3] === 1) return colour;
    }
    return parse(getComputedStyle(document.body).backgroundColor);
  };
  const found = [];
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const node = texts.currentNode.parentElement, text = texts.currentNode.data.trim();
    if (!text || !node.checkVisibility()) continue;
    const [a, b] = [light(parse(getComputedStyle(node).color)), light(behind(node))].sort((x, y) => y - x);
    const contrast = (a + 0.05) / (b + 0.05);
    if (contrast < 4.5) found.push(`${contrast.toFixed(2)} ${text.slice(0, 40)}`);
  }
  return found;
}"""
"""JavaScript that lists the texts whose contrast is below WCAG's level AA. Far cheaper than axe-core."""

VIOLATIONS = """async () => {
  const { violations, incomplete } = await axe.run({ resultTypes: ["violations", "incomplete"] });
  // In a table, axe-core often cannot measure the colours around an unmarked link, and leaves it undecided.
  const links = incomplete.filter((rule) => rule.id === "link-in-text-block");
  return [...violations, ...links].flatMap((rule) => rule.nodes.map((node) => `${rule.id}: ${node.html}`));
}"""


def _on_each_screen(page: Page) -> Iterator[tuple[int, str]]:
    """Shows the page at a desktop's and a phone's width, in both colour schemes, and yields each pair."""
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 800})
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            yield width, scheme


def looks_right(page: Page) -> None:
    """Asserts a page's basic structure, and that it fits and has enough contrast on each screen."""
    assert page.title().endswith(" · chronosd")
    assert page.locator("h1").count() == 1
    assert page.locator("main img, main script").count() == 0
    for width, _ in _on_each_screen(page):
        assert page.evaluate("document.documentElement.scrollWidth") == width
        assert page.evaluate(CONTRAST) == []


def axe_violations(page: Page) -> list[str]:
    """Returns what axe-core's default rules find at each width and colour scheme.

    The test needs the marker ``axe``.
    """
    # not as a script element, which the console's content security policy would block
    page.evaluate(Path(os.environ["AXE_CORE"], "axe.min.js").read_text(encoding="utf-8"))
    return [
        f"{width} {scheme} {violation}"
        for width, scheme in _on_each_screen(page)
        for violation in page.evaluate(VIOLATIONS)
    ]
