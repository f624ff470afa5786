"""A metadata hook for hatchling: gives the package a README whose links work on PyPI.

README's links are relative to a checkout. Here they point to the manual's site, whose address is
``Documentation`` in ``[project.urls]``. Without an address, links become text and pictures are left out.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_PAGE = re.compile(r"\[([^\]]*)\]\(chronosd/docs/([\w-]+)\.md(#[\w-]+)?\)")
_PICTURE = re.compile(r"!\[([^\]]*)\]\(chronosd/docs/([^)]+)\)")


def with_public_links(readme: str, address: str | None) -> str:
    if not address:
        return _PAGE.sub(r"\1", _PICTURE.sub("", readme))
    site = address.rstrip("/")
    readme = _PICTURE.sub(lambda link: f"![{link[1]}]({site}/{link[2]})", readme)
    return _PAGE.sub(lambda link: f"[{link[1]}]({site}/{link[2]}/{link[3] or ''})", readme)


class ReadmeHook(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        readme = Path(self.root, "README.md").read_text("utf-8")
        address = metadata.get("urls", {}).get("Documentation")
        metadata["readme"] = {"content-type": "text/markdown", "text": with_public_links(readme, address)}
