"""Tests whether this machine can run the kernel data plane, without leaving anything behind."""

from __future__ import annotations

import errno
import ipaddress
from pathlib import Path
from typing import NamedTuple

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.links.adapters import guards, messages
from skep.netproxy.kernel.links.core.names import tag
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.kernel.links.core.overlays import Vxlan
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink

# The highest ID, which neither Skep nor Swarm reaches.
_TEST_VNI = (1 << 24) - 1
_TEST_MTU = 576
_IPV6_ADDRESSES = Path("/proc/thread-self/net/if_inet6")
_TEST_RULES = "table ip test { chain test { type nat hook postrouting priority 0; masquerade; }; }"


class Support(NamedTuple):
    """The outcome of `find_support`."""

    problem: str = ""
    """Why the data plane cannot run at all, and how to fix that."""
    is_vxlan_port_taken: bool = False


def find_support(vxlan_port: int | None) -> Support:
    """Create each kind of resource in a temporary namespace.

    If `vxlan_port` is set, a VXLAN device also binds that port in the caller's namespace. Unlike a
    plain socket, it can share the port with a Swarm.
    """
    try:
        with Netlink() as host:
            return netns.run_in_new(lambda: _create_resources(host, vxlan_port))
    except OSError as error:
        return Support(
            f"cannot create network namespaces ({error.strerror}); use a virtual machine or a "
            "privileged container"
        )


def _create_resources(host: Netlink, vxlan_port: int | None) -> Support:
    try:
        Nft().run(_TEST_RULES)
    except (Rejected, Retryable) as error:
        return Support(f"nftables with NAT does not work ({error}); run: modprobe nft_masq")
    with Netlink() as netlink, netns.open_namespace(netns.OWN) as fd:
        vxlan = Vxlan(_TEST_VNI, "0.0.0.0", vxlan_port or 1, _TEST_MTU)
        for module, target, requests in (
            ("bridge", netlink, messages.make_bridge("bridge", _TEST_MTU, "test")),
            ("vxlan", host if vxlan_port else netlink, messages.make_vxlan("vxlan", vxlan, fd)),
        ):
            try:
                target.execute(requests)
            except OSError as error:
                return Support(
                    f"cannot create {module} devices ({error.strerror}); run 'modprobe {module}', "
                    "or install a kernel that has this module"
                )
        index = messages.index_named(netlink, "vxlan")
        try:
            guards.install(netlink, "test", LinkRecord(index, "vxlan", "vxlan", tag("test")))
        except OSError as error:
            return Support(error.strerror or str(error))
        try:
            netlink.execute([messages.set_up(index)])
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return Support(f"cannot start a VXLAN device ({error.strerror})")
            return Support(is_vxlan_port_taken=True)
        finally:
            # The kernel destroys a namespace in the background, and would keep the port until then.
            netlink.execute([messages.drop_link(index)])
    return Support()


def find_mtu(address: str) -> int:
    """Return the MTU of the interface that has an address, or 0 if no interface has it."""
    with Netlink() as netlink:
        indexes = [i for i, text in messages.addresses(netlink) if text.split("/")[0] == address]
        if ":" in address and _IPV6_ADDRESSES.exists():
            packed = ipaddress.IPv6Address(address).packed.hex()
            rows = map(str.split, _IPV6_ADDRESSES.read_text().splitlines())
            indexes = [int(row[1], 16) for row in rows if row[0] == packed]
        return next((link.mtu for link in messages.links(netlink) if link.index in indexes), 0)
