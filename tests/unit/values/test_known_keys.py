"""Over generated types and JSON, the unknown keys are those that pydantic's ``extra="forbid"`` rejects."""

import dataclasses
import json
import re
from collections.abc import Sequence
from random import Random
from typing import Annotated, Literal

import orjson
import pydantic
import pytest
from pydantic import AfterValidator, AliasChoices, ConfigDict, Field, RootModel, TypeAdapter, ValidationError
from typing_extensions import TypedDict

from chronosd.values.known_keys import known_keys, same_keys_pattern
from chronosd.values.readers import reader_and_form

NAMES = ["a", "b", "c", "d"]
"""Few, so that an unknown key is often known in another place."""
TEXTS = ["", "x", '","a":"', "\\", '"', "}", "]", "[{", '"},{"', "é"]
DATA_KEY = "private"


def generate(random, extra, depth=3):
    """A type, and a function that draws its JSON. The same seed gives the same type for any ``extra``."""
    form = random.choice(["class"] * 5 + ["list", "dict", "tuple", "optional", "after", "root", "tagged"])
    if not depth or (depth < 3 and random.random() < 0.3):
        return random.choice(
            [
                (int, lambda r: r.randrange(-5, 500)),
                (str, lambda r: r.choice(TEXTS)),
                (list[str], lambda r: r.sample(TEXTS, r.randrange(3))),
                (dict[str, int], lambda r: {r.choice(NAMES): 1}),
            ]
        )
    if form == "class":
        return generate_class(random, extra, depth)
    if form == "tagged":  # the members have the same other fields, since those of any member are known
        seed, tags = random.random(), ["tag1", "tag2"]
        (one, draw_one), (two, draw_two) = (generate_class(Random(seed), extra, depth, tag) for tag in tags)
        return Annotated[one | two, Field(discriminator="tag")], lambda r: r.choice([draw_one, draw_two])(r)
    hint, draw = generate(random, extra, depth - 1)
    match form:
        case "list":
            return random.choice([list, Sequence])[hint], lambda r: [draw(r) for _ in range(r.randrange(3))]
        case "dict":
            return dict[str, hint], lambda r: {DATA_KEY: draw(r)}
        case "tuple":
            return tuple[int, hint], lambda r: [1, draw(r)]
        case "optional":
            return hint | None, lambda r: r.choice([None, draw(r)])
        case "after":
            return Annotated[hint, AfterValidator(lambda value: value)], draw
    return RootModel[hint], draw


def generate_class(random, extra, depth, tag=None):
    base = "model" if tag else random.choice(["model", "dataclass", "pydantic dataclass", "typed dict"])
    hints, draws, keys = {}, {}, {}
    for name in random.sample(NAMES, random.randrange(1, 4)):
        hint, draws[name] = generate(random, extra, depth - 1)
        keys[name], hints[name] = [name], hint
        if random.random() < 0.2:
            keys[name] = [name, name.upper()]
            hints[name] = Annotated[hint, Field(validation_alias=AliasChoices(*keys[name]))]
    config = ConfigDict(extra=random.choice([extra] * 5 + ["allow"]) if base == "model" else extra)
    if base == "model":
        fields = {name: (hint, None) for name, hint in hints.items()}
        fields |= {"tag": (Literal[tag], ...)} if tag else {}
        hint = pydantic.create_model("Model", __config__=config, **fields)
    elif base == "typed dict":
        hint = pydantic.with_config(config)(TypedDict("Typed", hints, total=False))
    else:
        hint = dataclasses.make_dataclass("Data", [(name, hint, None) for name, hint in hints.items()])
        is_plain = base == "dataclass"
        hint = (pydantic.with_config(config) if is_plain else pydantic.dataclasses.dataclass(config=config))(
            hint
        )

    def draw(r):
        data = {r.choice(keys[name]): draws[name](r) for name in hints if r.random() < 0.9}
        if r.random() < 0.2:
            data[r.choice([name for name in NAMES if name not in hints])] = r.choice([1, "x", {"a": 1}])
        return data | ({"tag": tag} if tag else {})

    return hint, draw


def rejected(adapter, raw):
    try:
        adapter.validate_json(raw)
    except ValidationError as error:
        problems = error.errors()
        assert {problem["type"] for problem in problems} <= {"extra_forbidden", "unexpected_keyword_argument"}
        return {".".join(p for p in problem["loc"] if str(p).lower() in NAMES) for problem in problems}
    return set()


def unknown(known, raw):
    found = {}
    if known is not None:
        known.find_unknown(json.loads(raw), found)
    return set(found)


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_the_unknown_keys_are_those_that_pydantic_would_forbid(first_seed):
    reported = 0
    for seed in range(first_seed, first_seed + 50):
        hint, draw = generate(Random(seed), None)
        strict = TypeAdapter(generate(Random(seed), "forbid")[0])
        known, random = known_keys(reader_and_form(hint)[1]), Random(seed)
        for raw in (json.dumps(draw(random)) for _ in range(20)):
            found = unknown(known, raw)
            assert found == rejected(strict, raw), (seed, raw)
            reported += len(found)
    assert reported > 100


def places_of_keys(data, path=()):
    if isinstance(data, list):
        return {place for item in data for place in places_of_keys(item, (*path, None))}
    if not isinstance(data, dict):
        return set()
    return {place for key in data for place in ((*path, key), *places_of_keys(data[key], (*path, key)))}


def any_json(random, depth=2):
    form = random.choice(["scalar", "object", "object", "array"]) if depth else "scalar"
    if form == "scalar":
        return random.choice([None, True, 7, -1.5e30, *TEXTS])
    if form == "array":
        return [any_json(random, depth - 1) for _ in range(random.randrange(3))]
    return {key: any_json(random, depth - 1) for key in random.sample(["a", ".", '"'], random.randrange(3))}


def test_a_pattern_matches_no_json_with_other_keys():
    random = Random(0)
    values = [any_json(random) for _ in range(600)]
    samples = {orjson.dumps(value): places_of_keys(value) for value in values}
    others = 0
    for raw, places in samples.items():
        matched = [*filter(re.compile(same_keys_pattern(orjson.loads(raw))).fullmatch, samples)]
        assert [other for other in matched if samples[other] - places] == [], raw
        others += len(matched) > 1 and bool(places)
    assert others > 50


def test_a_pattern_matches_other_values():
    pattern = same_keys_pattern({"n": 1, "s": "x", "tags": [], "lines": [{"n": None}]})
    other = '{"n":-2.5E+3,"s":"é, {:}\\n","tags":["y",2],"lines":[{"n":7},{"n":true}]}'
    assert re.fullmatch(pattern, other.encode())
