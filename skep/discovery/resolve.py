"""Selects a cluster, and finds its managers and the identity to use.

Imports inside functions keep the common case, a context, fast.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from skep.discovery import context_store, contexts
from skep.errors import ErrorKind, OperationError


class Access(NamedTuple):
    """How to reach a cluster: its managers' control addresses, and the folder of the identity to
    use there; "" if none is known."""

    managers: tuple[str, ...]
    identity: str


def select_target(
    managers_address: str | None = None, context: str | None = None, cluster: str | None = None
) -> contexts.Target:
    """Select a cluster. Arguments take precedence over the environment, followed by the current
    context, the default local cluster, and the cluster that this machine belongs to.

    Raises:
        OperationError: The arguments conflict, the context does not exist, or the caller is not
            allowed to use this machine's identity.
    """
    given = contexts.Given(
        managers_address=managers_address,
        context=context,
        cluster=cluster,
        env_address=os.environ.get("SKEP_ADDRESS"),
        env_context=os.environ.get("SKEP_CONTEXT"),
    )
    target = contexts.choose(given, context_store.load)
    if target.managers is not None or target.context or cluster:
        return target
    return _of_this_machine() or target


def resolve_access(target: contexts.Target) -> Access:
    """Return the managers' addresses and the identity for a cluster.

    Raises:
        OperationError: The local cluster does not exist, or none of its managers is running.
    """
    if target.managers is not None and target.identity:
        return Access(target.managers, target.identity)
    from skep.discovery.local import processes

    if target.managers is not None:
        named = os.environ.get("SKEP_IDENTITY", "")
        return Access(target.managers, named or processes.identity_for(target.managers))
    of, plan = processes.find(target.cluster)
    processes.check_managers(of, plan)
    return Access(plan.control_addresses(), str(of.identity))


def _of_this_machine() -> contexts.Target | None:
    """The cluster that this machine is a node of, where there is no local one. Raises
    OperationError where this user, or this node, isn't allowed to call it."""
    from skep.discovery.local.home import Home

    if (Home(contexts.LOCAL).folder / "cluster.json").exists():
        return None
    from skep.discovery import layout
    from skep.discovery.layout import AGENT, MANAGER, this_machine

    of = this_machine()
    is_manager, is_worker = of.file(MANAGER).exists(), of.file(AGENT).exists()
    if not (is_manager or is_worker):
        return None
    if of.is_real and os.geteuid() != 0:
        raise OperationError(
            "only root can use this machine's identity: use sudo, or name a cluster by --context",
            ErrorKind.INVALID,
        )
    managers = layout.managers(of)
    if not is_manager:
        at = " or ".join(address.rpartition(":")[0] for address in managers)
        raise OperationError(
            f"this machine is a worker, which can't do that; run the command on a manager ({at}), "
            "or name a cluster by --context",
            ErrorKind.REFUSED,
        )
    manager = layout.read(of.file(MANAGER)) or {}
    managers = tuple(dict.fromkeys((manager["control"], *managers)))
    why = "this machine is a manager"
    return contexts.Target(managers=managers, identity=str(of.manager_identity), why=why)
