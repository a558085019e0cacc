"""Select a cluster, and resolve its manager addresses and the identity to use.

Some imports are deferred to keep the common case, a context, fast.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from skep import portability
from skep.discovery import context_store, contexts
from skep.errors import ErrorKind, OperationError


class Access(NamedTuple):
    """The connection details for a cluster."""

    managers: tuple[str, ...]
    """Control API addresses of the managers."""
    identity: str
    """Directory of the identity to authenticate with, or "" if unknown."""


def select_target(
    managers_address: str | None = None, context: str | None = None, cluster: str | None = None
) -> contexts.Target:
    """Select the cluster to connect to.

    Arguments take precedence over the environment, followed by the current context, the default
    local cluster, and the cluster that this machine belongs to.

    Raises:
        OperationError: The arguments conflict, the context does not exist, or the caller is not
            allowed to use this machine's identity.
    """
    selectors = contexts.Selectors(
        managers_address=managers_address,
        context=context,
        cluster=cluster,
        env_address=os.environ.get("SKEP_ADDRESS"),
        env_context=os.environ.get("SKEP_CONTEXT"),
    )
    target = contexts.choose(selectors, context_store.load)
    if target.managers is not None or target.context or cluster:
        return target
    return _target_from_node() or target


def resolve_access(target: contexts.Target) -> Access:
    """Return the managers' addresses and the identity for a cluster.

    Raises:
        OperationError: The local cluster does not exist, or none of its managers is running.
    """
    if target.managers is not None and target.identity:
        return Access(target.managers, target.identity)
    from skep.discovery.local import processes

    if target.managers is not None:
        env_identity = os.environ.get("SKEP_IDENTITY", "")
        return Access(target.managers, env_identity or processes.identity_for(target.managers))
    cluster_home, cluster = processes.find(target.cluster)
    processes.check_managers(cluster_home, cluster)
    return Access(cluster.control_addresses(), str(cluster_home.identity))


def _target_from_node() -> contexts.Target | None:
    """Return the cluster that this machine belongs to, unless a default local cluster exists.

    Raises:
        OperationError: The user is not root, or this machine is a worker.
    """
    from skep.discovery.local.home import Home

    if (Home(contexts.LOCAL).directory / "cluster.json").exists():
        return None
    from skep.discovery import layout
    from skep.discovery.layout import AGENT, MANAGER, this_machine

    paths = this_machine()
    is_manager, is_worker = paths.config_file(MANAGER).exists(), paths.config_file(AGENT).exists()
    if not (is_manager or is_worker):
        return None
    if paths.is_real and portability.get_user_id() != 0:
        raise OperationError(
            "only root can use this machine's identity; use sudo, or select a cluster with "
            "--context",
            ErrorKind.INVALID,
        )
    managers = layout.managers(paths)
    if not is_manager:
        hosts = " or ".join(address.rpartition(":")[0] for address in managers)
        raise OperationError(
            f"this machine is a worker; run the command on a manager ({hosts}), or select a "
            "cluster with --context",
            ErrorKind.REFUSED,
        )
    manager = layout.read(paths.config_file(MANAGER)) or {}
    managers = tuple(dict.fromkeys((layout.local_control_address(manager), *managers)))
    source = "this machine is a manager"
    return contexts.Target(managers=managers, identity=str(paths.manager_identity), source=source)
