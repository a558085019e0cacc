"""Rejects relative mounts that no node can provide, so that their tasks do not wait forever."""

from __future__ import annotations

from skep.domain.project import can_provide, can_seed_volumes, display
from skep.domain.rows.nodes import Node, has_engine
from skep.domain.rows.objects import Service
from skep.domain.spec.service import DOCKER, StackSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View


def can_seed(view: View) -> bool:
    """Return whether a node can seed volumes, or may do so because none has joined yet."""
    nodes = _list_nodes(view)
    return not nodes or any(can_seed_volumes(node.description.attributes) for node in nodes)


def check_support(view: View, spec: StackSpec) -> None:
    """Raise CallError if the cluster has container nodes, but none can provide a new mount."""
    nodes = _list_nodes(view)
    for number, service in enumerate(spec.services if nodes else ()):
        old = view.named(Service, service.name)
        for mount in service.task.run.mounts:
            if mount.project is None or (old is not None and mount in old.spec.task.run.mounts):
                continue
            if not any(can_provide(node.description.attributes, mount) for node in nodes):
                field = f"spec.services[{number}].task.run.mounts"
                rejections.reject(
                    view,
                    failed_precondition(
                        f"{field}: no node can provide {display(mount.project.path)}, because "
                        "seeding a volume requires an agent that runs as root; use a named volume "
                        "or an absolute path",
                        field,
                    ),
                )


def _list_nodes(view: View) -> list[Node]:
    return [node for node in view.all(Node) if has_engine(node, DOCKER)]
