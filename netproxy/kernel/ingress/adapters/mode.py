"""Chooses the means for published ports: nftables alone, or BPF as well."""

from __future__ import annotations

import errno

from skep.errors import Rejected
from skep.netproxy.kernel.ingress.adapters import bridge_redirect, fastpath, return_path


def choose(wanted: str) -> tuple[bool, str]:
    """Whether to have published ports by BPF, and what people should know of it. `wanted` is
    "auto", "bpf" or "nft". Raises Rejected if it should be BPF and can't."""
    if wanted == "nft":
        return False, "published ports by nft"
    if (why := supported()) is None:
        return True, "published ports by bpf"
    if wanted == "bpf":
        raise Rejected(f"published ports by BPF: {why}; --ports nft needs no BPF")
    return False, f"published ports by nft (not by BPF: {why})"


def supported() -> str | None:
    """None, or why this machine can't have them by BPF."""
    try:
        for kit in (fastpath.KIT, bridge_redirect.KIT, return_path.KIT):
            kit.try_out()
    except OSError as error:
        if error.errno == errno.EPERM:
            return "bpf(2) is not permitted: netproxy needs CAP_BPF and CAP_NET_ADMIN (root)"
        if error.errno == errno.ENOSYS:
            return "this kernel has no bpf(2)"
        return f"this kernel doesn't take the programs, for which 5.11 is needed: {error}"
    return None
