"""Manages a node's sandbox, the network namespace that contains the bridges.

The state is read from the kernel on open and after a failure. Otherwise it is tracked from the
changes made. All calls block and must run on a single thread in the node's namespace.
"""

from __future__ import annotations

import errno
import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from skep.errors import Retryable
from skep.netproxy.kernel.links.adapters import guards, messages, node_namespaces
from skep.netproxy.kernel.links.adapters.messages import Veth
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import (
    BRIDGE,
    VXLAN,
    interface_name,
    mac_of,
    parse_tag,
    tag,
)
from skep.netproxy.kernel.links.core.observed import LinkRecord, ObservedLinks, assemble
from skep.netproxy.kernel.links.core.overlay_plan import OverlayError, Underlay
from skep.netproxy.kernel.links.core.overlays import (
    ChangeBridge,
    ChangeVxlan,
    DropPeer,
    DropVxlan,
    Join,
    MakeBridge,
    MakeVxlan,
    Overlay,
    Port,
    RemoveNetwork,
    SetPeer,
    Step,
    Vxlan,
    apply_steps,
    reason,
)
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Message, Netlink

ETHERNET_MTU = 1500


class Sandbox:
    """A handle to a node's sandbox, which is created if needed. Raises OSError or Rejected."""

    def __init__(self, config: NodeConfig) -> None:
        self.config = config
        config.tasks.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.overlays: dict[str, Overlay] = {}
        self.ports: dict[str, Port] = {}
        """Bridge ports, keyed by interface name."""
        self.egress: dict[str, str] = {}
        """Egress addresses, keyed by task ID."""
        self.restored_guards: set[str] = set()
        """The ports whose source guard `read` has restored, and that have not been reported yet."""
        self._indexes: dict[str, int] = {}
        self._is_read = False
        self.underlay: Underlay
        self.host = Netlink()
        # Netlink sockets in the sandbox and in the tunnel namespace, which is created with the
        # first encrypted network.
        self.netlink = self.host
        self.tunnel: Netlink | None = None
        try:
            self.read()
            # A crash or another release may have left ports without the current guard.
            self.restored_guards.clear()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the sockets, leaving the kernel state unchanged."""
        for netlink in (self.host, self.netlink, self.tunnel):
            if netlink is not None:
                netlink.close()

    def set_mesh_mtu(self, mtu: int) -> None:
        """Replace the MTU that a node of a mesh was configured with when it joined."""
        if self.config.mesh_mtu not in (0, mtu):
            self.config = replace(self.config, mesh_mtu=mtu)
            self.underlay = replace(self.underlay, mesh_mtu=mtu)

    def ensure_tunnel(self) -> Netlink:
        """Return the socket in the tunnel namespace, creating it if needed. Raises OSError."""
        if self.tunnel is None:
            self.tunnel = node_namespaces.ensure(self.config.tunnel, may_forward=True)
        return self.tunnel

    # ------------------------------------------------------------------------------ reading

    def read(self) -> ObservedLinks:
        """Read the sandbox state, restore source guards, and delete links that a crash left."""
        self.underlay = _underlay(self.host, self.config)
        self._open_sandbox()
        if self.tunnel is not None:
            self.tunnel.close()
            self.tunnel = None
        self.tunnel = node_namespaces.find(self.config.tunnel, may_forward=True)
        records = messages.records(self.netlink)
        if self.tunnel is not None:
            # Must follow the link dump: the kernel assigns the namespace ID when it first reports a
            # link that refers to it.
            number = messages.namespace_id(self.netlink, self.config.tunnel)
            records = replace(records, tunnel=number)
        self.drop([link.index for link in records.links if self._is_stray(link)])
        self.restored_guards.update(guards.restore(self.netlink, self.config.node, records.links))
        self._indexes = {link.name: link.index for link in records.links}
        observed = assemble(self.config.node, records)
        self.overlays, self.ports = dict(observed.overlays), dict(observed.ports)
        self.egress = dict(observed.egress)
        self._is_read = True
        return observed

    def _open_sandbox(self) -> None:
        """Reopen the sandbox's netlink socket, in case the namespace has been replaced.

        If the path no longer exists, the old socket stays open, because it holds the last reference
        to the namespace that contains the tasks' networks.
        """
        if self.netlink is self.host:
            self.netlink = node_namespaces.ensure(self.config.sandbox)
            return
        opened = node_namespaces.find(self.config.sandbox)
        if opened is None:
            raise OSError(
                errno.ENOENT,
                f"{self.config.sandbox} is no longer a network namespace; to recreate the "
                "networks, run systemctl restart skep-netproxy",
            )
        self.netlink.close()
        self.netlink = opened

    def ensure_read(self) -> None:
        """Reread the sandbox state if a failure has invalidated it. Raises OSError."""
        if not self._is_read:
            self.read()

    def invalidate(self) -> None:
        """Mark the cached state as stale, so that it is reread before its next use."""
        self._is_read = False

    def _is_stray(self, link: LinkRecord) -> bool:
        is_managed = link.kind in ("bridge", "vxlan", "veth") and link.name.startswith("sk")
        return is_managed and parse_tag(link.alias, self.config.node) is None

    def index(self, name: str) -> int:
        """Return the index of an interface in the sandbox. Raises OSError (ENODEV)."""
        if name not in self._indexes:
            index = messages.index_named(self.netlink, name)
            if not index:
                raise OSError(errno.ENODEV, f"interface {name} not found in the sandbox")
            self._indexes[name] = index
        return self._indexes[name]

    def bridge_of(self, network_id: str) -> tuple[int, int]:
        """Return the index and MTU of a network's bridge.

        Raises Retryable if the bridge does not exist yet.
        """
        self.ensure_read()
        overlay = self.overlays.get(network_id)
        if overlay is None or overlay.bridge is None:
            raise Retryable(f"network {network_id} is not set up on node {self.config.node} yet")
        return self.index(interface_name(BRIDGE, network_id)), overlay.bridge.mtu

    # ---------------------------------------------------------------------------- networks

    def execute(self, steps: Sequence[Step]) -> list[OverlayError]:
        """Execute the steps and return any error messages.

        After a failure, the remaining steps for that network are skipped until the next call.
        """
        done: list[Step] = []
        problems: list[OverlayError] = []
        failed: set[str] = set()
        for (network_id, is_peer), run in itertools.groupby(steps, key=_run_of):
            if network_id in failed:
                continue
            execute_run = self._set_peers if is_peer else self._execute_steps
            errors = execute_run(list(run), done)
            if errors:
                problems.extend(OverlayError(network_id, error) for error in errors)
                failed.add(network_id)
                self.invalidate()
        self.overlays = apply_steps(self.overlays, done)
        return problems

    def _execute_steps(self, steps: Sequence[Step], done: list[Step]) -> list[str]:
        for step in steps:
            try:
                self._execute_step(step)
            except OSError as error:
                return [f"{reason(step)}: {error}"]
            done.append(step)
        return []

    def _execute_step(self, step: Step) -> None:
        bridge, device = (interface_name(kind, step.network_id) for kind in (BRIDGE, VXLAN))
        match step:
            case MakeBridge():
                alias = tag(self.config.node, net=step.network_id)
                self.netlink.execute(messages.make_bridge(bridge, step.bridge.mtu, alias))
            case ChangeBridge():
                self.netlink.execute([messages.set_up(self.index(bridge), mtu=step.bridge.mtu)])
            case MakeVxlan():
                self._make_vxlan(device, step.vxlan, step.network_id)
            case ChangeVxlan():
                index, master = self.index(device), self.index(bridge)
                up = messages.set_up(index, mtu=step.vxlan.mtu, master=master)
                self.netlink.execute([up, messages.set_port(index)])
            case DropVxlan():
                self._remove(device)
            case RemoveNetwork():
                existed = bridge in self._indexes
                self._remove(device, bridge)
                if existed and any(p.network_id == step.network_id for p in self.ports.values()):
                    # The ports have lost their bridge and must be reattached if the network is
                    # recreated.
                    self.invalidate()
            case Join():
                index = self.index(step.port.interface)
                up = messages.set_up(index, master=self.index(bridge))
                self.netlink.execute([up, *messages.configure_port(index, step.port.address)])
            case _:
                raise AssertionError(step)

    def _make_vxlan(self, name: str, vxlan: Vxlan, network_id: str) -> None:
        # The device sends packets from the namespace in which the create request is made.
        netlink = self.ensure_tunnel() if vxlan.is_encrypted else self.host
        with netns.open_namespace(self.config.sandbox) as fd:
            netlink.execute(messages.make_vxlan(name, vxlan, fd))
        alias = tag(self.config.node, net=network_id)
        self.netlink.execute([messages.set_alias(name, alias)])
        index = self.index(name)
        guards.install(self.netlink, self.config.node, LinkRecord(index, name, "vxlan", alias))
        master = self.index(interface_name(BRIDGE, network_id))
        # Disable learning and flooding on the port before adding any peers.
        self.netlink.execute([messages.set_up(index, master=master), messages.set_port(index)])

    def _remove(self, *names: str) -> None:
        indexes = [self._indexes.pop(name) for name in names if name in self._indexes]
        self.netlink.execute(
            [messages.drop_link(index) for index in indexes], ignore=(errno.ENODEV,)
        )

    def _set_peers(self, steps: Sequence[Step], done: list[Step]) -> list[str]:
        """Add and remove the peer entries of one network in batches."""
        requests: list[list[Message]] = []
        try:
            index = self.index(interface_name(VXLAN, steps[0].network_id))
            for step in steps:
                assert isinstance(step, SetPeer | DropPeer)
                if isinstance(step, SetPeer):
                    requests.append(messages.set_peer(index, step.address, step.vtep))
                else:
                    requests.append(messages.drop_peer(index, step.address))
            results = iter(self.netlink.try_execute(list(itertools.chain(*requests))))
        except OSError as error:
            return [f"{reason(steps[0])}: {error}"]
        problems: list[str] = []
        for step, step_requests in zip(steps, requests, strict=True):
            errors = [error for error in itertools.islice(results, len(step_requests)) if error]
            if isinstance(step, DropPeer):
                errors = [error for error in errors if error.errno != errno.ENOENT]
            if errors:
                problems.append(f"{reason(step)}: {errors[0]}")
            else:
                done.append(step)
        return problems

    # ------------------------------------------------------------------------------- veths

    def create_veths(self, veths: Sequence[Veth], namespace_fd: int) -> None:
        """Create veth pairs in batches. Raises OSError."""
        create_requests = [
            request for veth in veths for request in messages.make_veth(veth, namespace_fd)
        ]
        try:
            self.netlink.execute(create_requests)
        except FileExistsError:
            # These links belong to a namespace that is kept alive by a process or socket after its
            # file was removed.
            self.remove([veth.name for veth in veths])
            self.netlink.execute(create_requests)
        port_requests = []
        for veth in veths:
            self._indexes.pop(veth.name, None)
            index = self.index(veth.name)
            self._guard(index, veth)  # the peer is still down
            port_requests += messages.configure_port(
                index, veth.address, is_isolated=veth.is_isolated
            )
        self.netlink.execute(port_requests)

    def complete(self, veth: Veth, namespace_fd: int, *, has_peer: bool) -> None:
        """Create a veth pair, or finish configuring an existing one.

        Raises OSError on failure.
        """
        link = messages.link_named(self.netlink, veth.name) if has_peer else None
        if link is None:
            self.create_veths([veth], namespace_fd)
            return
        self._indexes[veth.name] = link.index
        self._guard(link.index, veth)
        if link.alias != veth.alias or link.master != veth.bridge or not link.is_up:
            up = messages.set_up(link.index, master=veth.bridge, alias=veth.alias)
            port = messages.configure_port(link.index, veth.address, is_isolated=veth.is_isolated)
            self.netlink.execute([up, *port])

    def _guard(self, index: int, veth: Veth) -> None:
        link = LinkRecord(index, veth.name, "veth", veth.alias)
        guards.install(self.netlink, self.config.node, link)

    def settle(self, names: Iterable[str]) -> None:
        """Put bridge ports into the forwarding state as soon as their peers are up.

        The kernel can otherwise take up to a second, dropping packets in the meantime. Since Linux
        6.9, looking up an interface by name triggers the update. Raises OSError.
        """
        for name in names:
            messages.index_named(self.netlink, name)

    def remove(self, names: Sequence[str]) -> None:
        """Delete interfaces by name, ignoring any that do not exist. Raises OSError."""
        indexes = [messages.index_named(self.netlink, name) for name in names]
        self.drop([index for index in indexes if index])
        for name in names:
            self._indexes.pop(name, None)

    def drop(self, indexes: Sequence[int]) -> None:
        """Delete interfaces by index. Raises OSError."""
        self.netlink.execute(messages.drop_links(indexes), ignore=(errno.ENODEV,))


def finish_peers(netlink: Netlink, veths: Sequence[Veth], links: Mapping[str, LinkRecord]) -> bool:
    """Set the alias and address of the veth peers and bring them up, where needed.

    Operates in the namespace of `netlink`. `links` are the interfaces that already existed. Returns
    whether any requests were sent. Raises OSError.
    """
    addresses = messages.addresses(netlink) if links else set()
    requests: list[Message] = []
    for veth in veths:
        link = links.get(veth.peer)
        index = link.index if link else messages.index_named(netlink, veth.peer)
        if not index:
            raise OSError(errno.ENODEV, f"interface {veth.peer} disappeared during setup")
        address = f"{veth.address}/{veth.prefix_length}"
        if (index, address) not in addresses:
            requests.append(messages.set_address(index, address))
        if link is None or not link.is_up or link.alias != veth.peer_alias:
            requests.append(messages.set_up(index, alias=veth.peer_alias))
        if veth.gateway and (link is None or not link.is_up):
            requests.append(messages.default_route(index, veth.gateway))
        requests += (messages.subnet_route(index, subnet, veth.address) for subnet in veth.subnets)
    netlink.execute(requests)
    return bool(requests)


def _underlay(host: Netlink, config: NodeConfig) -> Underlay:
    if not config.mesh_mtu:
        mac_of(config.address)  # raises Rejected unless it is an IPv4 address
    for index, address in messages.addresses(host):
        if address.partition("/")[0] == config.address:
            mtus = {link.index: link.mtu for link in messages.links(host)}
            return Underlay(
                config.address, config.vxlan_port, mtus[index], mesh_mtu=config.mesh_mtu
            )
    if config.mesh_mtu:
        # WireGuard binds no address, so this one may be IPv6, or may have changed.
        return Underlay(config.address, config.vxlan_port, ETHERNET_MTU, mesh_mtu=config.mesh_mtu)
    # The address may appear later, for example from DHCP at boot. systemd restarts netproxy after
    # this error.
    raise OSError(
        f"no interface has the address {config.address} that node {config.node} advertises; "
        "configure the node with the address of a local interface"
    )


def _run_of(step: Step) -> tuple[str, bool]:
    return step.network_id, isinstance(step, SetPeer | DropPeer)
