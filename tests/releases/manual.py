"""Tells which Python names a release's manual shows, in api.md, the API reference or a guide."""

import inspect
import re
from pathlib import Path

import chronosd

_SAME_MEMBERS = {"AsyncClient": "Client"}
_FOR_CONTRIBUTORS = ("architecture", "contributing")


def sections_of(page):
    """The text of each section of api.md, by its heading."""
    return dict(re.findall(r"^###? (\S+)\n(.*?)(?=^#|\Z)", page, re.M | re.S))


class Manual:
    """The manual of whichever chronosd is imported."""

    def __init__(self):
        directory = Path(chronosd.__file__).with_name("docs")
        pages = {path.stem: path.read_text("utf-8") for path in directory.glob("*.md")}
        self._sections = sections_of(pages["api"])
        self._guides = [text for name, text in pages.items() if name not in _FOR_CONTRIBUTORS]

    def shows_name(self, module, name):
        text = self._sections[module] + (self._sections["Exceptions"] if module == "chronosd" else "")
        return f"`{name}`" in text or f"`{name}(" in text

    def shows_member(self, cls, name):
        """A class has the members that its section lists.

        A class without a section is a value, whose attributes the API reference shows. It also has the
        methods that a page names together with the class.
        """
        if section := self._sections.get(_SAME_MEMBERS.get(cls.__name__, cls.__name__)):
            row = re.search(rf"^\| `{cls.__name__}\b.*", self._sections["chronosd"], re.M)[0]
            return name in re.findall(r"\w+", " ".join(re.findall(r"`[^`]+`", row + section)))
        member = inspect.getattr_static(cls, name, None)
        if not (inspect.isfunction(member) or isinstance(member, classmethod | staticmethod)):
            return True
        pages = (page for page in self._guides if re.search(rf"`{cls.__name__}\b", page))
        return any(re.search(rf"\w\.{name}\b|`{name}[(`]", page) for page in pages)
