"""Replaces the site's search worker with search_worker.js, which ranks as ``chronosd help`` does."""

import json
from importlib.resources import files
from pathlib import Path

from chronosd.cli.manual import pages
from chronosd.cli.manual_search import GUIDE_WEIGHT, REFERENCE_WEIGHT, STOP_WORDS, SYNONYMS, page_weight


def install(site: Path) -> None:
    """Overwrites Zensical's search worker in a built site."""
    ranking = {
        "stopWords": STOP_WORDS.split(),
        "synonyms": {word: others.split() for word, others in SYNONYMS.items()},
        "pageWeights": {"": GUIDE_WEIGHT} | {page: page_weight(page) for page in pages()},  # "" is README
        "otherPagesWeight": REFERENCE_WEIGHT,  # the API reference
    }
    lunr = files("mkdocs").joinpath("contrib/search/templates/search/lunr.js").read_text("utf-8")
    script = Path(__file__).with_suffix(".js").read_text("utf-8")
    (worker,) = site.glob("assets/javascripts/workers/search*.js")
    worker.write_text(f"{lunr}\nconst RANKING = {json.dumps(ranking)};\n{script}", "utf-8")
