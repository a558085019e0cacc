"""A node's WireGuard device, provided by the kernel or, as a fallback, by wireguard-go.

The device lives in a dedicated tunnel namespace and sends its packets from the node's namespace,
where it was created. The VXLAN devices of all encrypted networks send and receive in the tunnel
namespace. That namespace has no other connectivity, so their traffic is never sent unencrypted,
even if WireGuard fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import shutil
import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Protocol

import msgspec

from skep.domain.base import Pairs
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    WIREGUARD_KEY_ATTRIBUTE,
    as_unavailable,
)
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.links.core.names import WIREGUARD, interface_name, tag
from skep.netproxy.kernel.wireguard import core
from skep.netproxy.kernel.wireguard.adapters.kernel import KernelDriver
from skep.netproxy.kernel.wireguard.adapters.port import ListenPort
from skep.netproxy.kernel.wireguard.adapters.program import PROGRAM, Unresponsive, UserspaceDriver
from skep.netproxy.kernel.wireguard.core import Change, Device, Tunnel, TunnelPeer
from skep.netproxy.linux import keyprocess, netns
from skep.netproxy.linux.netlink import Netlink
from skep.runtime import quarantine
from skep.runtime.diskwork import open_fd
from skep.runtime.env import Env

log = logging.getLogger(__name__)

KEY_FILE = "wireguard-key"
TUN = Path("/dev/net/tun")
_TUNSETIFF, _IFF_TUN = 0x400454CA, 0x1


class Driver(Protocol):
    """A driver that creates and configures a WireGuard device in the tunnel namespace.

    All methods block, run on the sandbox thread and may raise OSError. They raise Unresponsive if
    the device must be recreated.
    """

    description: str
    kind: str
    """The link kind that the kernel reports for the device."""

    def create(self, sandbox: Sandbox, name: str) -> None:
        """Create the device without bringing it up."""

    def configure(self, sandbox: Sandbox, name: str, step: Change) -> None:
        """Apply a configuration change to the device."""

    def read(self, sandbox: Sandbox, name: str) -> Device:
        """Return the device's current configuration."""

    def clean_up(self, name: str) -> None:
        """Release any resources that remain after the device has been deleted."""


@dataclass(frozen=True)
class Encryption:
    """A node's encryption driver and private key, or the reason encryption is unavailable."""

    driver: Driver | None = None
    private_key: bytes = field(default=b"", repr=False)
    unavailable_reason: str = "support was not checked"

    @cached_property
    def public_key(self) -> bytes | None:
        """The node's public key, or None if encryption is unavailable."""
        return None if self.driver is None else keyprocess.run(core.public_key, self.private_key)

    @property
    def note(self) -> str:
        """A human-readable description of the node's encryption support."""
        if self.driver is None:
            return f"none: {self.unavailable_reason}"
        return f"wireguard by {self.driver.description}"

    def notes(self, port_conflict: str = "") -> Pairs:
        """Return the encryption attributes for the node's description.

        A node with a `port_conflict` cannot encrypt, but keeps its key.
        """
        key = self.public_key
        keys = () if key is None else ((WIREGUARD_KEY_ATTRIBUTE, core.encode_key(key)),)
        if port_conflict or self.driver is None:
            reason = port_conflict or self.unavailable_reason
            return (*as_unavailable(ENCRYPTION_ATTRIBUTE, reason), *keys)
        return ((ENCRYPTION_ATTRIBUTE, self.note), *keys)


async def prepare_encryption(env: Env) -> Encryption:
    """Detect a working WireGuard driver and load the private key from the state directory.

    The key is generated on the first call. Raises OSError.
    """
    driver, reason = await asyncio.get_running_loop().run_in_executor(None, detect_driver)
    if driver is None:
        return Encryption(unavailable_reason=reason)
    private_key = quarantine.load(env.disk, KEY_FILE, _read_key)
    if private_key is None:
        # Use the kernel's random source directly, because derived generators are not
        # cryptographically secure.
        private_key = env.rng.randbytes(core.KEY_BYTES)
        await env.disk.replace(KEY_FILE, core.encode_key(private_key).encode())
    return Encryption(driver, core.clamp(private_key))


def _read_key(data: bytes) -> bytes:
    key = core.parse_key(data.decode(errors="replace").strip())
    if key is None:
        raise msgspec.DecodeError("invalid WireGuard key")
    return key


def detect_driver(*, needs_restart: bool = True) -> tuple[Driver | None, str]:
    """Return a supported WireGuard driver, or None and the reason none is available.

    `needs_restart` is whether netproxy will be running by the time that a user installs a driver.
    Blocks for a few milliseconds.
    """
    try:
        netns.run_in_new(_try_kernel)
        return KernelDriver(), ""
    except OSError as error:
        if error.errno == errno.EPERM:
            return None, "root privileges are required"
    prefix = "the kernel does not support WireGuard, and"
    if shutil.which(PROGRAM) is None:
        restart = " && systemctl restart skep-netproxy" if needs_restart else ""
        advice = f"run apt-get install {PROGRAM}{restart}"
        return None, f"{prefix} {PROGRAM} is not installed; {advice}"
    try:
        netns.run_in_new(_try_tun)
    except OSError as error:
        return None, f"{prefix} {PROGRAM} cannot use {TUN} ({error.strerror})"
    return UserspaceDriver(), ""


def _try_kernel() -> None:
    with Netlink() as netlink:
        netlink.execute([messages.make_wireguard("probe")])


def _try_tun() -> None:
    with open_fd(TUN, os.O_RDWR) as fd:
        fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", b"probe", _IFF_TUN))


class WireGuard:
    """A node's WireGuard device. All methods block and must run on the sandbox thread."""

    def __init__(self, sandbox: Sandbox, encryption: Encryption) -> None:
        assert encryption.driver is not None, "encryption is not available on this node"
        self._sandbox = sandbox
        self._driver = encryption.driver
        self._private_key = encryption.private_key
        self._name = interface_name(WIREGUARD, sandbox.config.node)
        # The last applied configuration, or None if it is unknown or there is none.
        self._applied: Tunnel | None = None
        # The argument of the last `ensure`, and the peers of the last successful call.
        self._desired: Tunnel | None = None
        self._announced: Mapping[bytes, TunnelPeer] = {}
        self._is_suspended = False
        self._is_removed = False
        self.port = ListenPort(sandbox.config.wireguard_port, is_bound=self._is_bound())

    def ensure(self, desired: Tunnel) -> None:
        """Create or update the device to match the desired state. Raises OSError."""
        with self.port.binding():
            self._ensure(desired)

    def _is_bound(self) -> bool:
        """Return whether a device from an earlier process is up, and therefore has its port."""
        netlink = self._sandbox.tunnel
        link = None if netlink is None else messages.link_named(netlink, self._name)
        return link is not None and link.is_up

    def _ensure(self, desired: Tunnel) -> None:
        self._is_removed, self._desired = False, desired
        if self._is_up() and self._applied == desired:
            return
        self._applied = None
        netlink = self._sandbox.ensure_tunnel()
        link = messages.link_named(netlink, self._name)
        if link is None or link.kind != self._driver.kind:
            self._create()
        # Configure the keys first, because the device is active as soon as it is up.
        try:
            self._configure(desired)
        except Unresponsive as error:
            log.warning("wireguard=%s state=unanswered why=%r", self._name, str(error))
            self._create()
            self._configure(desired)
        netns.run_inside(self._sandbox.config.tunnel, lambda: self._set_forwarding(desired))
        index = messages.index_named(netlink, self._name)
        alias = tag(self._sandbox.config.node, wireguard=self._driver.description.replace(" ", "-"))
        # Remove other addresses first, because deleting a primary address also deletes later
        # addresses in the same subnet.
        requests = [
            messages.drop_address(index, address)
            for address in self._addresses(netlink, index)
            if address != _address(desired)
        ]
        requests.append(messages.set_address(index, _address(desired)))
        requests.append(messages.set_up(index, mtu=self._sandbox.underlay.tunnel_mtu, alias=alias))
        netlink.execute(requests)
        self._applied, self._announced = desired, desired.peers

    def reset_peers(self, keys: Collection[bytes]) -> None:
        """Remove peers and add them again, which discards their sessions and learned endpoints.

        Silent peers may also mean that wireguard-go has died, so this repairs the device if needed.
        Raises OSError.
        """
        if (desired := self._desired) is None:
            return
        self.ensure(desired)
        all_peers = self._device(desired).peers
        peers = {key: all_peers[key] for key in keys if key in all_peers}
        try:
            self._driver.configure(
                self._sandbox, self._name, Change(removed=tuple(peers), peers=peers, is_mesh=True)
            )
        except OSError:
            self._applied = None
            raise

    def suspend(self, is_suspended: bool) -> None:
        """Remove all peers until the next call, or restore them. Raises OSError."""
        self._is_suspended, self._applied = is_suspended, None
        if self._desired is not None:
            self.ensure(self._desired)

    def remove(self) -> None:
        """Remove the device. Idempotent. Raises OSError."""
        if not self._is_removed:
            self._applied = self._desired = None
            self._delete()
            self.port.release()
            self._is_removed = True

    def differences(self, desired: Tunnel) -> list[str]:
        """Describe how the device differs from the desired state. Raises OSError.

        The next `ensure` repairs any differences.
        """
        netlink = self._sandbox.tunnel
        index = 0 if netlink is None else messages.index_named(netlink, self._name)
        if netlink is None or not index:
            problems = ["WireGuard: device is missing"]
        else:
            try:
                observed = self._driver.read(self._sandbox, self._name)
                problems = list(core.differences(self._device(desired), observed))
            except (OSError, ValueError) as error:
                problems = [f"WireGuard: {self._name} is not responding: {error}"]
            if not self._is_up() or _address(desired) not in self._addresses(netlink, index):
                mtu = self._sandbox.underlay.tunnel_mtu
                problems.append(
                    f"WireGuard: {self._name} should be up with MTU {mtu} and address "
                    f"{desired.address}"
                )
            if netns.run_inside(self._sandbox.config.tunnel, _is_forwarding) != desired.is_relay:
                state = "enabled" if desired.is_relay else "disabled"
                problems.append(f"WireGuard: forwarding should be {state} in the tunnel namespace")
        if problems:
            self._applied = None
        return problems

    def _create(self) -> None:
        """Create the device, replacing any existing one, and delete it again if setup fails."""
        self._delete()
        try:
            self._driver.create(self._sandbox, self._name)
        except OSError:
            with contextlib.suppress(OSError):  # retried by the next attempt or by `remove`
                self._delete()
            raise
        log.info("wireguard=%s state=made by=%s", self._name, self._driver.description)

    def _delete(self) -> None:
        """Delete the device, regardless of which namespace it is in.

        It is normally in the tunnel namespace, but it is in the node's namespace during setup.
        """
        sandbox = self._sandbox
        for netlink in (sandbox.tunnel, sandbox.host):
            if netlink is not None and (index := messages.index_named(netlink, self._name)):
                netlink.execute([messages.drop_link(index)], ignore=(errno.ENODEV,))
        self._driver.clean_up(self._name)

    def _configure(self, desired: Tunnel) -> None:
        observed = self._driver.read(self._sandbox, self._name)
        if desired.is_mesh:
            step = core.change_in_mesh(self._device(desired), observed, self._announced)
        else:
            step = core.change(self._device(desired), observed)
        if step != Change():
            self._driver.configure(self._sandbox, self._name, step)

    def _set_forwarding(self, desired: Tunnel) -> None:
        """Forward only on the relay. Runs in the tunnel namespace."""
        netns.sysctl("ipv4/ip_forward", int(desired.is_relay))
        # Relayed packets leave through the interface on which they arrived.
        for interface in ("all", self._name):
            netns.sysctl(f"ipv4/conf/{interface}/send_redirects", 0)

    def _device(self, desired: Tunnel) -> Device:
        peers = {} if self._is_suspended else desired.peers
        return Device(self._private_key, self._sandbox.config.wireguard_port, peers)

    def _is_up(self) -> bool:
        if (netlink := self._sandbox.tunnel) is None:
            return False
        link = messages.link_named(netlink, self._name)
        return link is not None and link.is_up and link.mtu == self._sandbox.underlay.tunnel_mtu

    @staticmethod
    def _addresses(netlink: Netlink, index: int) -> list[str]:
        return [
            address for link_index, address in messages.addresses(netlink) if link_index == index
        ]


def _is_forwarding() -> bool:
    return (netns.SYSCTL / "ipv4/ip_forward").read_text().strip() != "0"


def _address(tunnel: Tunnel) -> str:
    return f"{tunnel.address}/{tunnel.prefix_length}"
