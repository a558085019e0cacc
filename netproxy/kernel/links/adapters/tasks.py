"""Creates, repairs and removes the network namespaces of tasks.

Each namespace is bind-mounted at /run/skep/<node>/netns/<task id>, so it outlives any process. An
existing namespace is completed in place without disrupting the task.

A task that can configure its own namespace controls it as soon as it is complete. A missing link,
address or route may then be its kill switch, so none is restored. The alias of the loopback
interface records this, along with the number of subnet routes that each link has been given.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from skep.errors import Rejected
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.egress import Egress
from skep.netproxy.kernel.links.adapters.messages import Veth
from skep.netproxy.kernel.links.adapters.node_namespaces import LOOPBACK
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox, finish_peers
from skep.netproxy.kernel.links.core.guards import UNGUARDED
from skep.netproxy.kernel.links.core.names import (
    EGRESS,
    NAME_LIMIT,
    TASK,
    TASK_GATEWAY,
    interface_name,
    mac_of,
    parse_tag,
    tag,
)
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.kernel.links.core.overlays import Port, TaskLink
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink

# rp_filter modes: loose (the source must be reachable through any interface) and disabled.
LOOSE, OFF = 2, 0
MAX_LINKS = 64  # networks per task; each needs an interface on both sides


@dataclass(frozen=True, slots=True)
class TaskNamespace:
    """A task's network namespace: its path and its cookie (SO_NETNS_COOKIE).

    The cookie is 0 if the file exists but no namespace is mounted on it.
    """

    task_id: str
    path: str
    cookie: int


class Tasks:
    """The task namespaces of one node. All methods block and must run on the sandbox thread."""

    def __init__(self, sandbox: Sandbox, egress: Egress) -> None:
        self._sandbox = sandbox
        self._egress = egress
        self._config = sandbox.config

    def attach(
        self,
        task_id: str,
        links: Sequence[TaskLink],
        *,
        has_egress: bool,
        allow_any_source: bool,
        is_controlled: bool = False,
    ) -> TaskNamespace:
        """Create or complete a task's namespace and links.

        After an error, the next `attach` or `detach` picks up whatever was already created.

        Args:
            task_id: ID of the task.
            links: The task's link to each of its networks.
            has_egress: Whether to also connect the task to the egress network.
            allow_any_source: Whether to accept packets from addresses that have no route.
            is_controlled: Whether the task can configure the namespace.

        Raises:
            Rejected: The task ID or a link is invalid.
            Retryable: A network has not been set up yet.
            OSError: A system call failed.
        """
        path = self._config.task(task_id)
        _check_links(links)
        self._sandbox.ensure_read()  # a task without networks still has an egress link
        bridges = [self._sandbox.bridge_of(link.network_id) for link in links]
        exists = netns.is_namespace(path)
        reverse_path = OFF if allow_any_source else LOOSE
        if exists:
            netlink = netns.run_inside(path, lambda: _open_netlink(reverse_path, is_new=False))
        else:
            netlink = netns.run_in_new(lambda: _open_netlink(reverse_path, is_new=True), path)
        try:
            routed = _read_routed(netlink, self._config.node) if exists else None
            if routed is None:
                self._remove_renumbered(task_id, links)
                veths = [self._veth(task_id, *pair) for pair in zip(links, bridges, strict=True)]
                if has_egress:
                    veths.append(self._egress.veth(task_id))
                self._complete(netlink, task_id, veths, exists=exists)
            else:
                self._follow_networks(netlink, task_id, links, routed)
                if has_egress:
                    self._egress.ensure()
            if is_controlled:
                counts = ",".join(str(len(link.subnets)) for link in links)
                netlink.execute([messages.set_alias("lo", tag(self._config.node, routed=counts))])
            self._sandbox.settle(self._interfaces(task_id))
            return TaskNamespace(task_id, str(path), netlink.cookie())
        except OSError:
            self._sandbox.invalidate()
            raise
        finally:
            netlink.close()

    def _complete(
        self, netlink: Netlink, task_id: str, veths: Sequence[Veth], *, exists: bool
    ) -> None:
        """Create whatever is missing of these links, their addresses and their routes."""
        present = {link.name: link for link in messages.links(netlink)} if exists else {}
        with netns.open_namespace(self._config.task(task_id)) as fd:
            if exists:
                for veth in veths:
                    self._sandbox.complete(veth, fd, has_peer=veth.peer in present)
            else:
                self._sandbox.create_veths(veths, fd)
        finish_peers(netlink, veths, present)

    def _follow_networks(
        self, netlink: Netlink, task_id: str, links: Sequence[TaskLink], routed: Mapping[int, int]
    ) -> None:
        """Apply new addresses and subnets to the links that a task has left in use."""
        peers = {peer.name: peer for peer in messages.links(netlink) if _is_in_use(peer)}
        for number, link in enumerate(links):
            port = self._sandbox.ports.get(interface_name(TASK, task_id, link.network_id))
            if port is None or (peer := peers.get(link.interface)) is None:
                continue
            if port.address != link.address:
                self._sandbox.remove([port.interface])
                veth = self._veth(task_id, link, self._sandbox.bridge_of(link.network_id))
                self._complete(netlink, task_id, [veth], exists=False)
                continue
            routes = [
                messages.subnet_route(peer.index, subnet, link.address, replace=False)
                for subnet in link.subnets[routed.get(number, 0) :]
            ]
            # The task has its own route to the subnet, or has removed the link's address.
            netlink.execute(routes, ignore=(errno.EEXIST, errno.EINVAL))

    def _remove_renumbered(self, task_id: str, links: Sequence[TaskLink]) -> None:
        """Remove the links that have an old address, along with their MAC, routes and guard."""
        for link in links:
            name = interface_name(TASK, task_id, link.network_id)
            if (port := self._sandbox.ports.get(name)) is not None and port.address != link.address:
                self._sandbox.remove([name])

    def _veth(self, task_id: str, link: TaskLink, bridge: tuple[int, int]) -> Veth:
        node, name = self._config.node, interface_name(TASK, task_id, link.network_id)
        # Record the port before creating it, so that `detach` removes it even after a failure.
        self._sandbox.ports[name] = Port(name, link.network_id, link.address, task_id)
        index, mtu = bridge
        exemption = {} if link.is_guarded else {UNGUARDED: "1"}
        return Veth(
            name=name,
            alias=tag(node, task=task_id, net=link.network_id, ip=link.address, **exemption),
            bridge=index,
            mtu=mtu,
            peer=link.interface,
            peer_alias=tag(node, task=task_id, net=link.network_id),
            address=link.address,
            prefix_length=link.prefix_length,
            subnets=link.subnets,
        )

    def detach(self, task_ids: Collection[str]) -> None:
        """Remove the tasks' namespaces and links, if they exist. Raises OSError.

        A process that is still running in a namespace keeps it alive, but without links.
        """
        self._sandbox.ensure_read()
        # Delete in one batch, because the kernel takes as long for one task as for many.
        self._sandbox.remove([name for task_id in task_ids for name in self._interfaces(task_id)])
        for task_id in task_ids:
            for name in self._interfaces(task_id):
                self._sandbox.ports.pop(name, None)
            self._sandbox.egress.pop(task_id, None)
            netns.remove(self._config.task(task_id))

    def _interfaces(self, task_id: str) -> list[str]:
        """Return the names of a task's veth interfaces in the sandbox."""
        ports = self._sandbox.ports.values()
        names = [port.interface for port in ports if port.task_id == task_id]
        if task_id in self._sandbox.egress:
            names.append(interface_name(EGRESS, task_id))
        return names

    def attached(self) -> tuple[TaskNamespace, ...]:
        """Return all task namespaces, including incomplete ones, sorted by task ID.

        Raises OSError on failure.
        """
        namespaces = []
        for task_id in self._config.task_ids():
            path = self._config.task(task_id)
            cookie = netns.run_inside(path, _cookie) if netns.is_namespace(path) else 0
            namespaces.append(TaskNamespace(task_id, str(path), cookie))
        return tuple(namespaces)


def _check_links(links: Sequence[TaskLink]) -> None:
    if len(links) > MAX_LINKS:
        raise Rejected(
            f"too many networks ({len(links)}): a task can be attached to at most {MAX_LINKS}"
        )
    interfaces = [link.interface for link in links]
    for link in links:
        mac_of(link.address)
        if not 0 < link.prefix_length <= 32:
            raise Rejected(f"invalid prefix length /{link.prefix_length} for {link.address}")
        name = link.interface
        if not name or len(name) > NAME_LIMIT or "/" in name or name in ("lo", TASK_GATEWAY):
            raise Rejected(
                f"invalid interface name {name!r}: must be 1 to {NAME_LIMIT} characters, must not "
                f"contain '/', and must not be 'lo' or {TASK_GATEWAY!r}"
            )
    for names in (interfaces, [link.network_id for link in links]):
        if len(set(names)) < len(names):
            raise Rejected(f"a task's interfaces and networks must be unique: {', '.join(names)}")


def _open_netlink(reverse_path: int, *, is_new: bool) -> Netlink:
    """Initialize the current task namespace and return a netlink socket in it.

    The loopback interface is brought up last, so its state shows whether the sysctls have been set.
    It has an alias only if the task controls the namespace.
    """
    netlink = Netlink()
    try:
        loopback = None if is_new else messages.link_named(netlink, "lo")
        if loopback is None or not (loopback.is_up or loopback.alias):
            _set_sysctls(reverse_path)
            netlink.execute([messages.set_up(LOOPBACK)])
    except BaseException:
        netlink.close()
        raise
    return netlink


def _read_routed(netlink: Netlink, node: str) -> dict[int, int] | None:
    """Return how many subnets each link was given, or None unless the task has taken control."""
    loopback = messages.link_named(netlink, "lo")
    if loopback is None or not loopback.alias:
        return None
    counts = (parse_tag(loopback.alias, node) or {}).get("routed", "").split(",")
    return {number: int(count) for number, count in enumerate(counts) if count.isdecimal()}


def _is_in_use(peer: LinkRecord) -> bool:
    return peer.kind == "veth" and peer.is_up


def _set_sysctls(reverse_path: int) -> None:
    netns.sysctl("ipv4/ip_unprivileged_port_start", 0)
    # A task on two networks must not route between them.
    netns.sysctl("ipv4/ip_forward", 0)
    netns.reuse_ports()
    for scope in ("all", "default"):
        netns.sysctl(f"ipv4/conf/{scope}/rp_filter", reverse_path)
        # The source guard drops ARP requests that carry the address of another interface.
        netns.sysctl(f"ipv4/conf/{scope}/arp_announce", 2)
        # Managers assign addresses, so duplicate address detection would only delay the first
        # packet.
        netns.sysctl(f"ipv6/conf/{scope}/accept_dad", 0)


def _cookie() -> int:
    with Netlink() as netlink:
        return netlink.cookie()
