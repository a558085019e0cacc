"""Undoes a test's changes to a shared local cluster, so that one failure does not cause others."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from skep.client import NotFound
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import ServiceSpec
from tests.support.local_cluster import LocalCluster, eventually

RESTORED_S = 60.0


def list_specs(cluster: LocalCluster) -> dict[str, ServiceSpec]:
    """Return the service specs by name."""
    return {view.service.name: view.service.spec for view in cluster.sdk.services.list()}


def restore_specs(cluster: LocalCluster, specs: Mapping[str, ServiceSpec]) -> None:
    """Give services these specs, clear their restart history, and wait until they converge."""
    for name, spec in specs.items():
        # Writes nothing if nothing has changed.
        cluster.sdk.services.change(name, lambda _: spec)  # noqa: B023
        # Tests kill tasks, and a slot that has restarted repeatedly takes minutes to count as
        # stable.
        for problem in cluster.sdk.services.get(name).problems:
            for slot in problem.slots if problem.restarts else ():
                cluster.sdk.tasks.restart(slot)
    cluster.sdk.wait_converged(tuple(specs), timeout_s=RESTORED_S)


@contextlib.contextmanager
def restoring(cluster: LocalCluster) -> Iterator[None]:
    """Restore processes, nodes, stacks, services, configs and secrets when the block exits.

    The block must not remove any object that existed before it.
    """
    sdk = cluster.sdk
    nodes, specs = sdk.nodes.list(), list_specs(cluster)
    stacks, configs, secrets = _list_stacks(cluster), _list_configs(cluster), _list_secrets(cluster)
    try:
        yield
    finally:
        _restore_nodes(cluster, nodes)
        for name in _list_stacks(cluster) - stacks:
            sdk.stacks.remove(name)
        eventually(lambda: _list_stacks(cluster) == stacks, RESTORED_S, "new stacks are removed")
        services = list_specs(cluster).keys() - specs.keys()
        for name in services:
            # The last service of a removed stack may disappear in the meantime.
            with contextlib.suppress(NotFound):
                sdk.services.remove(name)
        sdk.wait_removed(tuple(services), timeout_s=RESTORED_S)
        restore_specs(cluster, specs)
        for name in _list_configs(cluster) - configs:
            sdk.configs.remove(name)
        for name in _list_secrets(cluster) - secrets:
            sdk.secrets.remove(name)


def _restore_nodes(cluster: LocalCluster, nodes: tuple[Node, ...]) -> None:
    if stopped := [row["name"] for row in cluster.processes() if not row["pid"]]:
        cluster.start(*stopped)
    eventually(cluster.has_leader, RESTORED_S, "the cluster has a leader")
    for before in nodes:
        node = cluster.sdk.nodes.get(before.id)
        if (node.availability, node.labels) != (before.availability, before.labels):
            cluster.sdk.nodes.update(
                node.id,
                availability=before.availability,
                labels_set=dict(before.labels),
                labels_removed=tuple(dict(node.labels).keys() - dict(before.labels).keys()),
            )
    eventually(
        lambda: all(node["status"] == "ready" for node in cluster.nodes()),
        RESTORED_S,
        "all nodes are ready",
    )


def _list_stacks(cluster: LocalCluster) -> set[str]:
    return {stack.name for stack in cluster.sdk.stacks.list()}


def _list_configs(cluster: LocalCluster) -> set[str]:
    return {view.config.name for view in cluster.sdk.configs.list()}


def _list_secrets(cluster: LocalCluster) -> set[str]:
    return {view.name for view in cluster.sdk.secrets.list()}
