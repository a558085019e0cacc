"""The driver for in-kernel WireGuard, using pyroute2."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.wireguard.core import (
    KEY_BYTES,
    Change,
    Device,
    TunnelPeer,
    encode_key,
    parse_key,
)
from skep.netproxy.linux import netns

T = TypeVar("T")


class KernelDriver:
    """The `device.Driver` for in-kernel WireGuard."""

    description, kind = "the kernel", "wireguard"

    def create(self, sandbox: Sandbox, name: str) -> None:
        with netns.open_namespace(sandbox.config.tunnel) as fd:
            sandbox.host.execute([messages.make_wireguard(name, fd)])

    def configure(self, sandbox: Sandbox, name: str, step: Change) -> None:
        def configure(wireguard: Any) -> None:
            for settings in settings_of(step, sandbox.config.wireguard_port):
                wireguard.set(name, **settings)

        _in_tunnel(sandbox, configure)

    def read(self, sandbox: Sandbox, name: str) -> Device:
        return _in_tunnel(sandbox, lambda wireguard: device_of(wireguard.info(name)))

    def clean_up(self, name: str) -> None:
        """Do nothing, since kernel devices need no cleanup."""


def _in_tunnel(sandbox: Sandbox, work: Callable[[Any], T]) -> T:
    """Run `work` with a pyroute2 WireGuard socket in the tunnel namespace. Raises OSError."""
    # Imported lazily, because it uses 9 MB and only nodes with encrypted networks need it.
    from pyroute2 import WireGuard
    from pyroute2.netlink.exceptions import NetlinkError

    def open_and_work() -> T:
        try:
            with contextlib.closing(WireGuard()) as wireguard:
                return work(wireguard)
        except NetlinkError as error:
            raise OSError(error.code, f"WireGuard: {error}") from error

    return netns.run_inside(sandbox.config.tunnel, open_and_work)


def settings_of(step: Change, port: int) -> Iterator[dict[str, Any]]:
    """Yield the arguments of each pyroute2 call needed for a change. Peers listen on `port`."""
    if step.private_key is not None or step.port is not None:
        key = None if step.private_key is None else encode_key(step.private_key)
        yield {"private_key": key, "listen_port": step.port}
    for removed in step.removed:
        yield {"peer": {"public_key": encode_key(removed), "remove": True}}
    for key_bytes, peer in step.peers.items():
        settings: dict[str, Any] = {
            "public_key": encode_key(key_bytes),
            "replace_allowed_ips": True,
            "allowed_ips": list(peer.allowed_ips),
        }
        if peer.endpoint:
            settings |= {"endpoint_addr": peer.endpoint, "endpoint_port": peer.port or port}
        if step.is_mesh:
            settings["persistent_keepalive"] = peer.keepalive_s
        yield {"peer": settings}


def device_of(responses: Iterable[Any]) -> Device:
    """Parse the kernel's description of a device.

    The description can span several messages, and a peer's addresses can continue in the next
    message.
    """
    private_key, port = bytes(KEY_BYTES), 0
    peers: dict[bytes, TunnelPeer] = {}
    for response in responses:
        private_key = _key(response.get_attr("WGDEVICE_A_PRIVATE_KEY")) or private_key
        port = response.get_attr("WGDEVICE_A_LISTEN_PORT") or port
        for peer in response.get_attr("WGDEVICE_A_PEERS") or ():
            key = _key(peer.get_attr("WGPEER_A_PUBLIC_KEY"))
            if key is None:
                continue
            before = peers.get(key, TunnelPeer("", ""))
            endpoint = peer.get_attr("WGPEER_A_ENDPOINT")
            allowed = [
                allowed_ip["addr"] for allowed_ip in peer.get_attr("WGPEER_A_ALLOWEDIPS") or ()
            ]
            addresses = (
                before.address,
                *(allowed_ip.removesuffix("/32") for allowed_ip in allowed),
            )
            keepalive_s = peer.get_attr("WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL")
            peers[key] = TunnelPeer(
                " ".join(filter(None, addresses)),
                endpoint["addr"] if endpoint else before.endpoint,
                keepalive_s=keepalive_s or before.keepalive_s,
            )
    return Device(private_key, port, peers)


def _key(text: bytes | str | None) -> bytes | None:
    if text is None:
        return None
    return parse_key(text if isinstance(text, str) else text.decode())
