"""Converts a chain or group to the JSON of its outbox row, and back.

The row has the tasks as they were added, and not their messages, which repeat each other's later tasks.
"""

from typing import Any

import orjson

from chronosd.broker.tasks.options import Flow
from chronosd.broker.tasks.workflow import link_of, message_of
from chronosd.client.workflows import Chain, Group, WorkflowTask
from chronosd.errors import InvalidTask


def encode_workflow(workflow: Chain | Group) -> str:
    """Encodes a chain or group with the arguments and options of its tasks."""
    return orjson.dumps(_encoded(workflow)).decode()


def decode_workflow(text: str) -> Chain | Group:
    """Decodes the JSON of `encode_workflow`. Raises InvalidTask."""
    try:
        workflow = _decoded(orjson.loads(text))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InvalidTask(f"args: must be a chain or group ({error!r})") from None
    if not isinstance(workflow, Chain | Group):
        raise InvalidTask("args: must be a chain or group (got a single task)")
    return workflow


def _encoded(part: WorkflowTask | Chain | Group) -> dict[str, Any]:
    if isinstance(part, Chain):
        return {"chain": [*map(_encoded, part.tasks)]}
    if isinstance(part, Group):
        return {
            "members": [*map(_encoded, part.members)],
            "callback": part.callback and _encoded(part.callback),
            "allow_failures": part.allows_failures,
        }
    return {
        "link": link_of(part.message, 0),
        "delay_ms": part.delay_ms,
        "at_ms": part.at_ms,
        "defaults": sorted(part.defaults),
        "flow": part.flow and orjson.Fragment(part.flow.encode()),
    }


def _decoded(part: dict[str, Any]) -> Any:
    if "chain" in part:
        chain = Chain()
        chain.tasks = [*map(_decoded, part["chain"])]
        return chain
    if "members" in part:
        group = Group()
        group.members = [*map(_decoded, part["members"])]
        group.callback = part["callback"] and _decoded(part["callback"])
        group.allows_failures = part["allow_failures"]
        return group
    message, flow = message_of("", part["link"], {}), Flow(**part["flow"]) if part["flow"] else None
    return WorkflowTask(message, part["delay_ms"], part["at_ms"], frozenset(part["defaults"]), flow)
