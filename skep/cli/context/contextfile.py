"""Context selection and updates for CLI commands."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING

from skep import ssh
from skep.cli.options import ClusterOptions
from skep.cli.terminal.output import note
from skep.discovery import contexts
from skep.discovery.context_store import load, update
from skep.discovery.resolve import select_target
from skep.errors import OperationError

if TYPE_CHECKING:
    from skep.domain.messages.managers import ManagerView


def try_update(edit: Callable[[contexts.Config], contexts.Config]) -> contexts.Config:
    """Update the context file after a change to a cluster.

    Returns the previous configuration. A corrupt or read-only file only causes a warning.
    """
    try:
        before = load()
        if edit(before) != before:
            update(edit)
    except (OperationError, OSError) as error:
        note(f"skep: warning: failed to update the current context: {error}")
        return contexts.Config()
    return before


def update_managers(
    target: contexts.Target, before: Iterable[ManagerView], after: Iterable[ManagerView]
) -> None:
    """Update the manager addresses in the context.

    The context is left unchanged if it has custom addresses that the managers do not report, such
    as the address of a tunnel.
    """
    reported = {view.control_address for view in before}
    if (
        target.context is None
        or target.managers is None
        or not reported.issuperset(target.managers)
    ):
        return
    name, managers = target.context, tuple(view.control_address for view in after)
    update(lambda config: contexts.update_managers(config, name, managers))


def add_server(context_name: str, destination: ssh.Destination, control_address: str) -> None:
    """Record how this machine reaches a node, so that the context uses it while it is a manager.

    `control_address` is where the node's manager listens, or would listen, as seen from that node.
    Contexts that do not use SSH are left unchanged.
    """
    address = ssh.format_address(destination, control_address)
    try_update(lambda config: contexts.add_server(config, context_name, address))


def remove_servers(target: contexts.Target, hosts: Collection[str]) -> None:
    """Remove the ssh:// addresses of removed nodes, given their IP addresses."""
    if name := target.context:
        try_update(lambda config: contexts.remove_servers(config, name, hosts))


def prefer_manager(target: contexts.Target, address: str) -> None:
    """Make later commands try `address` first, so that they do not wait for a lost server."""
    if name := target.context:
        with contextlib.suppress(OperationError, OSError):
            update(lambda config: contexts.prefer_manager(config, name, address))


def target(options: ClusterOptions) -> contexts.Target:
    """Return the cluster selected by the options and environment. Raises OperationError."""
    return select_target(options.managers_address, options.context, options.cluster)


def cluster_flags(options: ClusterOptions) -> str:
    """Return the flags to add to a suggested command so that it targets the same cluster."""
    if options.managers_address:
        return f" --managers-address {shlex.quote(options.managers_address)}"
    if options.context:
        return f" --context {options.context}"
    return f" --cluster {options.cluster}" if options.cluster else ""
