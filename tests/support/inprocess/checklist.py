"""Reads the checklist of an in-process cluster, and changes the nodes that it describes."""

from __future__ import annotations

import json
from typing import Any

from skep.domain.base import pairs, replace
from tests.support.inprocess.shell import Shell


def read_items(shell: Shell) -> dict[str, Any]:
    assert shell.skep("cluster status --format json") == 0, shell.err
    items = json.loads(shell.out)["checklist"]
    for item in items:
        # Only Skep's own commands work on any machine.
        assert bool(item.get("node")) is (item["command"].partition(" ")[0] not in ("", "skep"))
    return {item["topic"]: item for item in items}


def check(shell: Shell, topic: str) -> str:
    """Return an item as "RESULT: MESSAGE (COMMAND)"."""
    item = read_items(shell)[topic]
    return f"{item['result']}: {item['message']} ({item['command']})"


def describe_node(shell: Shell, name: str, **fields: Any) -> None:
    node = shell.cluster.node(name)
    shell.cluster.put(node, description=replace(node.description, **fields))


def set_attributes(shell: Shell, name: str, attributes: dict[str, str]) -> None:
    known = dict(shell.cluster.node(name).description.attributes)
    describe_node(shell, name, plane="kernel", attributes=pairs(known | attributes))
