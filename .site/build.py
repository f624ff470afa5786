"""Builds the manual as a static site: ``python .site/build.py [DIRECTORY]``. Needs the extra ``site``.

README.md becomes the front page, and its table of pages the navigation. The API reference comes from the
docstrings: see api_reference.py. The search is that of search_worker.js. A broken link or anchor is an error.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import api_reference
import search_worker
import yaml

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
DOCS = ROOT / "chronosd" / "docs"

_ROW = re.compile(r"^\| (?:\*\*(?P<group>.+?)\*\*|\[(?P<page>[\w-]+)\]\(chronosd/docs/)", re.MULTILINE)


def navigation(readme: str) -> list[dict[str, object]]:
    """The table under "The manual": a row in bold begins a group, and a row with a link is a page."""
    groups: list[dict[str, object]] = [{"Overview": "index.md"}]
    pages: list[dict[str, str]] = []
    for row in _ROW.finditer(readme.partition("\n## The manual\n")[2]):
        if row["group"]:
            pages = []
            groups.append({row["group"]: pages})
        else:
            pages.append({title_of(row["page"]): f"{row['page']}.md"})
    return [*groups, {"API reference": [{page.title: page.file} for page in api_reference.pages()]}]


def title_of(page: str) -> str:
    """A page's heading, without the list of subjects that may follow a colon."""
    heading = (DOCS / f"{page}.md").read_text("utf-8").partition("\n")[0]
    return heading.removeprefix("# ").partition(":")[0]


def write_project(project: Path) -> Path:
    """Zensical reads its pages from one directory beside its configuration. Returns the latter's path."""
    readme = (ROOT / "README.md").read_text("utf-8")
    metadata = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]

    docs = shutil.copytree(DOCS, project / "docs")
    (docs / "index.md").write_text(readme.replace("](chronosd/docs/", "]("), "utf-8")
    shutil.copy(HERE / "site.css", docs)
    for page in api_reference.pages():
        (docs / page.file).parent.mkdir(exist_ok=True)
        (docs / page.file).write_text(page.text, "utf-8")

    config = yaml.safe_load((HERE / "zensical.yaml").read_text("utf-8"))
    config["nav"] = navigation(readme)
    python = config["plugins"]["mkdocstrings"]["handlers"]["python"]
    python["paths"], python["options"]["extensions"] = [str(ROOT)], [api_reference.__file__]
    config["site_description"] = metadata["description"]
    config["site_url"] = metadata.get("urls", {}).get("Documentation")
    path = project / "mkdocs.yml"
    path.write_text(yaml.safe_dump(config), "utf-8")
    return path


def main() -> int:
    parser = argparse.ArgumentParser(description="Builds the manual as a static site.")
    parser.add_argument("directory", nargs="?", type=Path, default=ROOT / "build" / "site")
    output = parser.parse_args().directory
    with tempfile.TemporaryDirectory() as project:
        config = write_project(Path(project))
        built = subprocess.run([sys.executable, "-m", "zensical", "build", "--strict", "-f", config])
        if built.returncode != 0:
            return built.returncode
        search_worker.install(Path(project, "site"))
        shutil.copytree(Path(project, "site"), output, dirs_exist_ok=True)
    print(f"The site is in {output}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
