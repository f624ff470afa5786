"""Malformed task messages: nested too deeply, or valid messages with random changes."""

import base64
import json
import random
from collections.abc import Callable
from copy import deepcopy
from typing import Any

from chronosd.broker.keys import Field, QueueKeys


def nested_groups(depth: int) -> bytes:
    """Returns a message whose chain holds groups that are nested ``depth`` levels deep."""
    link = b'{"kind":"probe","payload":"e30=","queue":"default","max_retry":1,"group":['
    chain = link * depth + b"{}" + b"]}" * depth
    return (
        b'{"id":"x","kind":"probe","queue":"default","payload":"e30=","state":1,"retried":0,"max_retry":3,'
        b'"no_archive":false,"unique_key":"","chain":[' + chain + b'],"chain_id":"c","group_index":0}'
    )


KINDS = ("echo", "earlier", "typed", "fails", "unheard:of")
"""The kinds in the generated messages. A test has handlers for all but the last."""

ODD: tuple[Any, ...] = (
    *(None, True, False, 0, -1, 1, 7, 2**31, 2**53 + 1, 2**63 - 1, 2**63, -(2**63), 2**64, 0.5, 1e300),
    *("", " ", "x", "0", "-1", "e30=", "bnVsbA==", "***", "\u0000", "é\u2028<&>", "a:b", "{x}", "default"),
    *("other", "x" * 5000, [], {}, [[]], [None], [{}], {"": {}}, {"kind": "echo"}, ["e30="]),
)
_FIELDS = [name for key, name in vars(Field).items() if key.isupper() and name != Field.MSG]


class Garbage:
    """Generates malformed tasks for one queue by mutating valid ones. A seed always gives the same tasks."""

    def __init__(self, queue: QueueKeys, seed: int) -> None:
        self._queue = queue
        self._random = random.Random(seed)
        self._before = b"{}"
        self.unnamed = 0
        """The number of tasks whose generated entry does not name them, so that they never run."""

    def message(self, task_id: str) -> bytes:
        """A message with one to four changes, to its values or its bytes."""
        chance = self._random
        fields = self._sound(task_id)
        if chance.random() < 0.8:
            for _ in range(chance.randint(1, 4)):
                self._change_value(fields)
            raw = json.dumps(fields, ensure_ascii=chance.random() < 0.5).encode()
        else:
            raw = json.dumps(fields).encode()
            for _ in range(chance.randint(1, 4)):
                raw = self._change_bytes(raw)
        self._before = raw
        return raw

    def fields(self, task_id: str) -> dict[str, Any]:
        """Returns the hash fields to store beside a message: the state, and sometimes random values."""
        chance = self._random
        found: dict[str, Any] = {Field.STATE: "1"}
        if chance.random() < 0.3:
            for name in chance.sample(_FIELDS, chance.randint(1, 4)):
                odd = chance.choice(ODD)
                found[name] = odd if isinstance(odd, str) else json.dumps(odd)
        return found

    def entry(self, task_id: str) -> list[Any]:
        """Returns the names and values for a task's stream entry, which sometimes has a wrong id or none."""
        chance = self._random
        if chance.random() < 0.9:
            return ["task_id", task_id]
        odd: list[list[Any]] = [
            ["task_id", "nobody", "task_id", task_id],
            ["more", "fields", "task_id", task_id, "and", "more"],
            ["task_id", ""],
            ["task_id", "nobody"],
            ["task_id", b"\xff\xfe"],
            ["task_id", "x" * 10_000],
            ["task", task_id],
            [chance.randbytes(5), chance.randbytes(50)],
        ]
        choice = chance.randrange(len(odd))
        self.unnamed += choice >= 2
        return odd[choice]

    # -- valid messages -----------------------------------------------------------------------------

    def _sound(self, task_id: str) -> dict[str, Any]:
        chance = self._random
        fields = {
            "id": task_id,
            **self._link(),
            "state": 1,
            "retried": chance.choice((0, 0, 1, 3)),
            "no_archive": chance.random() < 0.1,
            "unique_key": "",
            "group_index": 0,
        }
        if chance.random() < 0.1:
            fields["unique_key"] = self._queue.unique(fields["kind"], "0" * 64)
        if chance.random() < 0.2:
            fields["retention"] = 60
        more: list[Callable[[], dict[str, Any]]] = [dict, dict, self._chain, self._member, self._callback]
        return fields | chance.choice(more)()

    def _link(self) -> dict[str, Any]:
        chance = self._random
        args = json.dumps(chance.choice(({}, {"n": 1}, *ODD))).encode()
        return {
            "kind": chance.choice(KINDS),
            "payload": base64.b64encode(args).decode(),
            "queue": self._queue.name,
            "max_retry": 3,
        }

    def _chain(self) -> dict[str, Any]:
        links = [self._link() for _ in range(self._random.randint(1, 3))]
        if self._random.random() < 0.5:
            links[0]["group"] = [self._link() for _ in range(self._random.randint(1, 3))]
        return {"chain": links, "chain_id": f"c{self._random.randrange(1000)}"}

    def _member(self) -> dict[str, Any]:
        fields: dict[str, Any] = {
            "group_id": f"g{self._random.randrange(100)}",
            "group_queue": self._queue.name,
            "group_callback": self._link(),
            "group_size": 2,
            "group_index": self._random.randrange(2),
        }
        return fields | (self._chain() if self._random.random() < 0.3 else {})

    def _callback(self) -> dict[str, Any]:
        return {"group_results": ["MQ==", None, "e30="], "prev_result": "MQ=="}

    # -- mutations ----------------------------------------------------------------------------------

    def _change_value(self, fields: dict[str, Any]) -> None:
        """Picks a random nested value, and replaces, removes, renames or duplicates it."""
        chance = self._random
        at: Any = fields
        while True:
            keys = list(at) if isinstance(at, dict) else range(len(at))
            if not keys:
                return
            key = chance.choice(keys)
            if isinstance(at[key], dict | list) and at[key] and chance.random() < 0.7:
                at = at[key]
                continue
            break
        how = chance.random()
        if how < 0.75:  # a value of the same type is decoded, and does its harm later
            at[key] = deepcopy(chance.choice([odd for odd in ODD if type(odd) is type(at[key])] or ODD))
        elif how < 0.85:
            at[key] = deepcopy(chance.choice(ODD))
        elif how < 0.95:
            del at[key]
        elif isinstance(at, dict):
            at[str(chance.choice(ODD))[:50]] = at.pop(key)
        else:
            at.extend(deepcopy(at[:100]))

    def _change_bytes(self, raw: bytes) -> bytes:
        chance = self._random
        start = chance.randrange(len(raw) + 1)
        end = min(start + chance.choice((1, 1, 1, 4, 50)), len(raw))
        middle = chance.choice(
            (
                b"",
                chance.randbytes(end - start),
                raw[start:end] * 2,
                chance.choice((b'"', b"\\", b"{", b"}", b"[", b",", b":", b"\\u0000", b"\\ud800", b"9" * 30)),
                self._before[start : start + 50],
            )
        )
        return raw[:start] + middle + raw[end:]
