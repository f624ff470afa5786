"""The previous kinds of renamed functions as daemons publish them, for programs that have no chronos.yaml."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import orjson

from chronosd.broker.admin.facts import json_object
from chronosd.broker.commands import Command, redis_command
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.tasks.options import Declared


def renamed_kinds(declared: Declared) -> dict[str, str]:
    """For each previous kind, the kind that its function declares."""
    return {kind: facts["renamed_to"] for kind, facts in declared.items() if "renamed_to" in facts}


def publish(namespace: Namespace, queues: Iterable[str], renamed: Mapping[str, str]) -> Command[int]:
    """Stores `renamed_kinds` for these queues, or deletes their entries if there are none."""
    if not renamed:
        return redis_command("HDEL", namespace.renamed, *queues)
    entry = orjson.dumps(renamed)
    return redis_command("HSET", namespace.renamed, *(word for name in queues for word in (name, entry)))


def published(queue: QueueKeys) -> Command[Mapping[str, Any]]:
    """What `publish` has stored for a queue."""
    return redis_command("HGET", queue.namespace.renamed, queue.name, parse=json_object)
