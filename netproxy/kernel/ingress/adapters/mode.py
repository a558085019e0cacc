"""Selects the implementation of published ports: nftables only, or nftables with BPF."""

from __future__ import annotations

import errno

from skep.errors import Rejected
from skep.netproxy.kernel.ingress.adapters import bridge_redirect, fastpath, return_path


def choose(requested: str) -> tuple[bool, str]:
    """Return whether to use BPF for published ports, and a description of the choice.

    Args:
        requested: "auto", "bpf" or "nft".

    Raises:
        Rejected: BPF was requested but is not supported.
    """
    if requested == "nft":
        return False, "published ports via nft"
    if (reason := unsupported_reason()) is None:
        return True, "published ports via bpf"
    if requested != "auto":
        raise Rejected(f"cannot use BPF for published ports: {reason}; use --ports nft instead")
    return False, f"published ports via nft (BPF unavailable: {reason})"


def unsupported_reason() -> str | None:
    """Return the reason BPF is unsupported for published ports, or None if it is supported."""
    try:
        for collection in (fastpath.COLLECTION, bridge_redirect.COLLECTION, return_path.COLLECTION):
            collection.probe()
    except OSError as error:
        if error.errno == errno.EPERM:
            return "bpf(2) is not permitted: netproxy requires CAP_BPF and CAP_NET_ADMIN (root)"
        if error.errno == errno.ENOSYS:
            return "this kernel does not support bpf(2)"
        return f"the kernel rejected the programs (Linux 5.11 or later is required): {error}"
    return None
