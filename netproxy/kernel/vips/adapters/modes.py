"""The two implementations of virtual IPs, BPF and nftables, and migration between them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Protocol

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.vips.adapters import bpf_vips, nft_vips
from skep.netproxy.kernel.vips.adapters.bpf_vips import BpfVips
from skep.netproxy.kernel.vips.adapters.nft_vips import NftVips
from skep.netproxy.kernel.vips.core.scopes import Backends, TaskScope, VipCounters
from skep.netproxy.linux.netns import run_each

BPF, NFT, AUTO = BpfVips.name, NftVips.name, "auto"


class VipMode(Protocol):
    """An implementation of virtual IPs. All methods block briefly, some for 16 ms."""

    name: str
    cgroup: str
    """The cgroup that tasks must join, or ""."""
    fallback_reason: str | None
    """The reason for falling back to nftables, or None if no fallback occurred."""

    def apply(
        self, backends: Backends, scopes: Mapping[str, TaskScope], *, is_all: bool
    ) -> tuple[str, ...]:
        """Apply virtual IPs to the namespaces in `scopes`, and return any error messages.

        `scopes` is keyed by task ID. Other namespaces are left unchanged unless `is_all` is set.
        """

    def attach(self, scope: TaskScope, backends: Backends) -> None:
        """Apply virtual IPs to one additional namespace. Raises Retryable."""

    def detach(self, scope: TaskScope) -> None:
        """Release a namespace that is about to be removed. Raises Retryable."""

    def differences(self, backends: Backends, scopes: Mapping[str, TaskScope]) -> tuple[str, ...]:
        """Describe how the kernel state differs from the desired state."""

    def counters(self) -> VipCounters:
        """Return the current counters. Thread-safe. Raises Retryable."""

    def forget(self) -> None:
        """Invalidate the cache after an external change to the kernel state."""

    def close(self) -> None:
        """Close file descriptors. Virtual IPs keep working."""


def choose(node: str, requested: str, *, count_traffic: bool = False) -> VipMode:
    """Open the requested mode.

    `auto` selects BPF if the kernel supports it. Only BPF mode can count traffic.

    Raises:
        Rejected: The host does not meet a requirement of the mode.
    """
    reason = bpf_vips.unsupported_reason() if requested in (AUTO, BPF) else "not requested"
    if reason is None:
        try:
            return BpfVips(node, count_traffic=count_traffic)
        except (OSError, Retryable) as error:
            raise Rejected(f"cannot use BPF for virtual IPs: {error}") from error
    if requested == BPF:
        raise Rejected(f"cannot use BPF for virtual IPs: {reason}; use --vip nft instead")
    if (missing := nft_vips.unsupported_reason()) is not None:
        raise Rejected(missing)
    return NftVips(node, f"BPF unavailable: {reason}" if requested == AUTO else None)


def describe(mode: VipMode) -> str:
    """Describe the mode, including the reason for any fallback to nftables."""
    suffix = f" ({mode.fallback_reason})" if mode.fallback_reason else ""
    return f"virtual IPs via {mode.name}{suffix}"


class ModeSwitch:
    """Migrates virtual IPs between modes by cleaning up the previous mode's state.

    Methods block, and calls must not overlap.

    Connections are not disrupted. BPF translates an address at connect time, so nftables never sees
    the VIP, and all tasks have their rules before the BPF programs are detached. When switching to
    BPF, running tasks are not in the cgroup that BPF applies to and cannot be moved into it. They
    keep their nftables rules until they exit, while new tasks use BPF.
    """

    def __init__(self, node: str, mode: str) -> None:
        self._node = node
        self._is_bpf = mode == BPF
        self._is_removed = False
        self._checked: dict[str, TaskScope] = {}
        self._translated: set[str] = set()
        self._rules: NftVips | None = None

    def apply(self, backends: Backends, scopes: Mapping[str, TaskScope]) -> tuple[str, ...]:
        """Remove the state left by the other mode, and return any error messages.

        The next call retries failures. Call this only after the current mode has been applied to
        all of the namespaces.
        """
        if not self._is_bpf:
            return () if self._is_removed else self._remove_programs()
        new = {
            task_id: scope
            for task_id, scope in scopes.items()
            if self._checked.get(task_id) != scope
        }
        if new:
            self._find(new)
        self._checked = dict(scopes)
        self._translated &= scopes.keys()
        if self._rules is None or not self._translated:
            return ()
        return self._rules.apply(
            backends, {task_id: scopes[task_id] for task_id in self._translated}, is_all=False
        )

    def _remove_programs(self) -> tuple[str, ...]:
        try:
            bpf_vips.remove(self._node)
        except (OSError, Rejected) as error:
            return (f"failed to remove the BPF programs for virtual IPs: {error}",)
        self._is_removed = True
        return ()

    def _find(self, scopes: Mapping[str, TaskScope]) -> None:
        """Record which of the namespaces have nftables rules.

        Only a process in nftables mode creates them, so each namespace needs to be checked only
        once.
        """
        try:
            rules = self._rules or NftVips(self._node)
        except Rejected:
            return  # no libnftables, so no rules
        jobs = ((i, partial(rules.has_table, scope.path)) for i, scope in scopes.items())
        with_rules = {task_id for task_id, has_table in run_each(jobs) if has_table}
        self._translated = (self._translated - scopes.keys()) | with_rules
        self._rules = rules
