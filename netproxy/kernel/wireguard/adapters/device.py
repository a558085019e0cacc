"""The WireGuard device of a node, made by the kernel or, where it can't, by wireguard-go.

The device is in a namespace of its own, the node's tunnel, and sends its packets from the node's
own namespace, where it was made. The VXLAN devices of all encrypted networks were made in the
tunnel and send and receive there. Nothing else leads into or out of it, so their traffic is never
sent in the clear, whatever becomes of WireGuard.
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
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import msgspec

from skep.domain.base import Pairs
from skep.domain.rows.nodes import ENCRYPTION_NOTE, NO_ENCRYPTION, WIREGUARD_KEY_NOTE
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.links.core.names import WIREGUARD, interface_name, tag
from skep.netproxy.kernel.wireguard import core
from skep.netproxy.kernel.wireguard.adapters.kernel import KernelDriver
from skep.netproxy.kernel.wireguard.adapters.program import PROGRAM, ProgramDriver, Unanswered
from skep.netproxy.kernel.wireguard.core import Change, Device, Tunnel
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink
from skep.runtime import quarantine
from skep.runtime.env import Env

log = logging.getLogger(__name__)

KEY_FILE = "wireguard-key"
TUN = Path("/dev/net/tun")
_TUNSETIFF, _IFF_TUN = 0x400454CA, 0x1


class Driver(Protocol):
    """Makes a device in the tunnel, and configures it. All of this blocks, runs on the sandbox's
    thread, and raises OSError; Unanswered if the device must be made again."""

    means: str
    kind: str
    """The kernel's name for this kind of device."""

    def make(self, sandbox: Sandbox, name: str) -> None:
        """Make the device; it is not up yet."""

    def configure(self, sandbox: Sandbox, name: str, step: Change) -> None:
        """Change the device."""

    def read(self, sandbox: Sandbox, name: str) -> Device:
        """The device's present configuration."""

    def end(self, name: str) -> None:
        """Remove what is left of a device that has been removed."""


@dataclass(frozen=True)
class Encryption:
    """How a node encrypts: its driver and private key, or the reason why it can't."""

    driver: Driver | None = None
    private_key: bytes = field(default=b"", repr=False)
    hindrance: str = "it was not tried"

    @property
    def public_key(self) -> bytes | None:
        """The key that the other nodes need."""
        return core.public_key(self.private_key) if self.driver is not None else None

    @property
    def note(self) -> str:
        """A description for people."""
        if self.driver is None:
            return f"{NO_ENCRYPTION}: {self.hindrance}"
        return f"wireguard by {self.driver.means}"

    def notes(self) -> Pairs:
        """Notes about encryption for the node's description."""
        key = self.public_key
        keys = () if key is None else ((WIREGUARD_KEY_NOTE, core.text_of(key)),)
        return ((ENCRYPTION_NOTE, self.note), *keys)


async def prepared(env: Env) -> Encryption:
    """How this machine can encrypt, found by trying, with the key from the state folder.

    The key is made at the first call. Raises OSError.
    """
    driver, hindrance = await asyncio.get_running_loop().run_in_executor(None, tried)
    if driver is None:
        return Encryption(hindrance=hindrance)
    private_key = quarantine.load(env.disk, KEY_FILE, _read_key)
    if private_key is None:
        # From the kernel's random numbers: a generator that is forked from them is no secret.
        private_key = env.rng.randbytes(core.KEY_BYTES)
        await env.disk.replace(KEY_FILE, core.text_of(private_key).encode())
    return Encryption(driver, core.clamped(private_key))


def _read_key(data: bytes) -> bytes:
    key = core.parse_key(data.decode(errors="replace").strip())
    if key is None:
        raise msgspec.DecodeError("it has no key")
    return key


def tried() -> tuple[Driver | None, str]:
    """The driver that works on this machine, or None and the reason. Blocks for some ms."""
    try:
        netns.run_in_new(_try_kernel)
        return KernelDriver(), ""
    except OSError as error:
        if error.errno == errno.EPERM:
            return None, "that needs root"
    lacks = "the kernel has no WireGuard, and"
    if shutil.which(PROGRAM) is None:
        way = f"apt-get install {PROGRAM}, and start again"
        return None, f"{lacks} the program {PROGRAM} isn't installed; {way}"
    try:
        netns.run_in_new(_try_tun)
    except OSError as error:
        return None, f"{lacks} {PROGRAM} can't use {TUN} ({error.strerror})"
    return ProgramDriver(), ""


def _try_kernel() -> None:
    with Netlink() as netlink:
        netlink.ask([messages.make_wireguard("probe")])


def _try_tun() -> None:
    fd = os.open(TUN, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", b"probe", _IFF_TUN))
    finally:
        os.close(fd)


class WireGuard:
    """A node's device. All of this blocks, and belongs to the sandbox's thread."""

    def __init__(self, sandbox: Sandbox, encryption: Encryption) -> None:
        assert encryption.driver is not None, "the node can't encrypt"
        self._sandbox = sandbox
        self._driver = encryption.driver
        self._private_key = encryption.private_key
        self._name = interface_name(WIREGUARD, sandbox.config.node)
        # What the device was last given; None if that is unknown, or nothing.
        self._applied: Tunnel | None = None
        self._is_removed = False

    def ensure(self, wanted: Tunnel) -> None:
        """Make or change the device as wanted. Raises OSError."""
        self._is_removed = False
        if self._is_up() and self._applied == wanted:
            return
        self._applied = None
        netlink = self._sandbox.ensure_tunnel()
        link = messages.link_named(netlink, self._name)
        if link is None or link.kind != self._driver.kind:
            self._make()
        # Its keys come first, since it works from the moment that it is up.
        try:
            self._configure(wanted)
        except Unanswered as error:
            log.warning("wireguard=%s state=unanswered why=%r", self._name, str(error))
            self._make()
            self._configure(wanted)
        index = messages.index_named(netlink, self._name)
        alias = tag(self._sandbox.config.node, wireguard=self._driver.means.replace(" ", "-"))
        # Other addresses go first: with them, the kernel drops later ones of the same subnet.
        asked = [
            messages.drop_address(index, address)
            for address in self._addresses(netlink, index)
            if address != _address(wanted)
        ]
        asked.append(messages.set_address(index, _address(wanted)))
        asked.append(messages.set_up(index, mtu=self._sandbox.underlay.tunnel_mtu, alias=alias))
        netlink.ask(asked)
        self._applied = wanted

    def remove(self) -> None:
        """Remove the device; idempotent. Raises OSError."""
        if not self._is_removed:
            self._applied = None
            self._drop()
            self._is_removed = True

    def differences(self, wanted: Tunnel) -> list[str]:
        """How the device differs from the wanted one, for people; the next `ensure` repairs it.

        Raises OSError.
        """
        netlink = self._sandbox.tunnel
        index = 0 if netlink is None else messages.index_named(netlink, self._name)
        if netlink is None or not index:
            texts = ["WireGuard: its device is gone"]
        else:
            try:
                observed = self._driver.read(self._sandbox, self._name)
                texts = list(core.differences(self._device(wanted), observed))
            except (OSError, ValueError) as error:
                texts = [f"WireGuard: {self._name} does not answer: {error}"]
            if not self._is_up() or _address(wanted) not in self._addresses(netlink, index):
                mtu = self._sandbox.underlay.tunnel_mtu
                texts.append(
                    f"WireGuard: {self._name} should be up with MTU {mtu} and address "
                    f"{wanted.address}"
                )
        if texts:
            self._applied = None
        return texts

    def _make(self) -> None:
        """Make the device in place of an existing one; one that can't be finished is removed."""
        self._drop()
        try:
            self._driver.make(self._sandbox, self._name)
        except OSError:
            with contextlib.suppress(OSError):  # the next attempt, or `remove`, tries it again
                self._drop()
            raise
        log.info("wireguard=%s state=made by=%s", self._name, self._driver.means)

    def _drop(self) -> None:
        """Remove the device from the tunnel, from the node's own namespace, where it is while it
        is unfinished, and from the sandbox, where an earlier release made it."""
        sandbox = self._sandbox
        for netlink in (sandbox.tunnel, sandbox.host, sandbox.netlink):
            if netlink is not None and (index := messages.index_named(netlink, self._name)):
                netlink.ask([messages.drop_link(index)], but_for=(errno.ENODEV,))
        self._driver.end(self._name)

    def _configure(self, wanted: Tunnel) -> None:
        observed = self._driver.read(self._sandbox, self._name)
        step = core.change(self._device(wanted), observed)
        if step != Change():
            self._driver.configure(self._sandbox, self._name, step)

    def _device(self, wanted: Tunnel) -> Device:
        return Device(self._private_key, self._sandbox.config.wireguard_port, wanted.peers)

    def _is_up(self) -> bool:
        if (netlink := self._sandbox.tunnel) is None:
            return False
        link = messages.link_named(netlink, self._name)
        return link is not None and link.is_up and link.mtu == self._sandbox.underlay.tunnel_mtu

    @staticmethod
    def _addresses(netlink: Netlink, index: int) -> list[str]:
        return [address for there, address in messages.addresses(netlink) if there == index]


def _address(wanted: Tunnel) -> str:
    return f"{wanted.address}/{wanted.prefix_length}"
