"""Selects and updates contexts on behalf of a command."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.cli.options import ClusterOptions
from skep.cli.terminal.output import note
from skep.discovery import contexts
from skep.discovery.context_store import change, load
from skep.discovery.resolve import select_target
from skep.domain.messages.managers import ManagerView
from skep.errors import OperationError


def follow(edit: Callable[[contexts.Config], contexts.Config]) -> contexts.Config:
    """Edit the file after a local cluster was started or removed, and return what it was before.
    Neither a damaged file nor one that can't be written is an obstacle."""
    try:
        before = load()
        if edit(before) != before:
            change(edit)
    except (OperationError, OSError) as error:
        note(f"skep: warning: the cluster in use is as before: {error}")
        return contexts.Config()
    return before


def keep_managers(
    target: contexts.Target, before: Iterable[ManagerView], after: Iterable[ManagerView]
) -> None:
    """Update the managers' addresses in the context, unless it has others than the managers report,
    such as those of a tunnel."""
    known = {view.control_address for view in before}
    if target.context is None or target.managers is None or not known.issuperset(target.managers):
        return
    name, managers = target.context, tuple(view.control_address for view in after)
    change(lambda config: contexts.moved(config, name, managers))


def target(options: ClusterOptions) -> contexts.Target:
    """The cluster that options and environment select. Raises OperationError."""
    return select_target(options.managers_address, options.context, options.cluster)


def suffix(options: ClusterOptions) -> str:
    """The options with which a suggested command acts on the same cluster as this one."""
    if options.managers_address:
        return f" --managers-address {options.managers_address}"
    if options.context:
        return f" --context {options.context}"
    return f" --cluster {options.cluster}" if options.cluster else ""
