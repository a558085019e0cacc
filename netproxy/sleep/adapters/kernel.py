"""`monitor.Sockets` for the kernel data plane.

A connection to a virtual IP is held inside the client's own network namespace, and continues from
there. It can therefore reach only what the client can, keeps the client's address, and is encrypted
like the rest of its network.

A connection to a published port is held in a namespace on the ingress network. The node forwards it
there as it would to a task, so the host's firewall applies the same chain in both cases. Every node
uses the network's gateway address for this, which is never assigned and never leaves the node.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from skep.domain.base import NetworkId, ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import Endpoint, NetworkEntry, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.errors import Rejected, Retryable
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.holding import HOLDER_HOST, HOLDER_ID, HolderPorts, LocalTask
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.nft.adapters import counter
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.linux.netns import run_inside
from skep.netproxy.sleep.adapters.listeners import PortListeners
from skep.netproxy.sleep.adapters.samples import take_sample
from skep.netproxy.sleep.adapters.streams import Destination, Streams, bind
from skep.netproxy.sleep.core import rules
from skep.netproxy.sleep.core.idle import Sample
from skep.netproxy.sleep.gate import Gate

# From linux/netfilter_ipv4.h. The value is a struct sockaddr_in.
_SO_ORIGINAL_DST, _SOCKADDR_BYTES = 80, 16

_Vips = dict[str, tuple[NetworkId, Gate]]


@dataclass(slots=True)
class _Namespace:
    """A task that can sleep, or that shares a network with a service that can."""

    path: str
    vips: _Vips = field(default_factory=dict)
    listener: socket.socket | None = None
    can_sleep: bool = False
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    written: tuple[frozenset[str], bool] | None = None
    """The virtual IPs in its table, and whether the table counts connections."""


class KernelSockets:
    """Holds and measures connections in the namespaces of the node and its tasks."""

    def __init__(self, streams: Streams, plane: Dataplane) -> None:
        self._streams = streams
        self._plane = plane
        self._ingress: NetworkEntry | None = None
        self._local = PortListeners(streams, self._ingress_address, HOLDER_HOST)
        self._forwarded: PortListeners | None = None
        self._namespaces: dict[TaskId, _Namespace] = {}

    async def listen(self, gate: Gate, snapshot: ClusterSnapshot) -> HolderPorts:
        self._ingress = next((n for n in snapshot.networks.values() if n.is_ingress), None)
        ports = gate.service.ports
        local = self._local.listen(gate, {*(port.target for port in ports), *gate.service.routed})
        published = {port.target for port in ports if not port.single_ip}
        if self._forwarded and self._ingress and self._forwarded.host != self._ingress.gateway:
            self._forwarded.close()
            self._forwarded = None
        if published and self._forwarded is None:
            self._forwarded = await self._attach_holder(snapshot)
        if self._forwarded is None:
            return HolderPorts(local)
        return HolderPorts(local, self._forwarded.listen(gate, published), self._forwarded.host)

    def release(self, gate: Gate) -> None:
        for listeners in filter(None, (self._local, self._forwarded)):
            listeners.release(gate)

    async def set_tasks(
        self, tasks: Mapping[TaskId, LocalTask], gates: Mapping[ServiceId, Gate]
    ) -> Mapping[ServiceId, str]:
        for task_id in self._namespaces.keys() - tasks.keys():
            gone = self._namespaces.pop(task_id)
            if gone.listener is not None:
                self._streams.stop(gone.listener)
                self._streams.abort(gone.path)
        by_network: dict[NetworkId, _Vips] = {}
        for gate in gates.values():
            for vip in gate.service.vips:
                by_network.setdefault(vip.network_id, {})[vip.address] = vip.network_id, gate
        errors: dict[ServiceId, str] = {}
        for task_id, (request, path) in tasks.items():
            vips: _Vips = {}
            for attachment in request.attachments:
                vips |= by_network.get(attachment.network_id, {})
            can_sleep = request.service_id in gates
            if vips or can_sleep or task_id in self._namespaces:
                namespace = self._namespaces.setdefault(task_id, _Namespace(path))
                namespace.vips, namespace.can_sleep = vips, can_sleep
                try:
                    async with namespace.lock:
                        await self._prepare(namespace)
                except (OSError, Rejected, Retryable) as error:
                    affected = (gate.service.service_id for _, gate in vips.values())
                    errors |= dict.fromkeys((request.service_id, *affected), str(error))
        return errors

    async def restore(self, task_id: TaskId) -> None:
        """Write the table again in a task that may have deleted it. Raises OSError or Retryable."""
        if (namespace := self._namespaces.get(task_id)) is not None:
            async with namespace.lock:
                namespace.written = None
                await self._prepare(namespace)

    async def sample_task(self, task: Endpoint) -> Sample | None:
        namespace = self._namespaces.get(task.task_id)
        return None if namespace is None else await take_sample(namespace.path, "", _count_opened)

    async def count_entries(self, services: Sequence[ServiceEndpoints]) -> Mapping[ServiceId, int]:
        return {service.service_id: 0 for service in services}

    async def _attach_holder(self, snapshot: ClusterSnapshot) -> PortListeners:
        if self._ingress is None:
            raise Retryable("no ingress network yet")
        address = self._ingress.gateway
        request = AttachRequest(
            task_id=HOLDER_ID,
            service_id=ServiceId(HOLDER_ID),
            service_name=HOLDER_ID,
            attachments=(Attachment(network_id=self._ingress.network_id, address=address),),
        )
        attached = await self._plane.attach(request, snapshot)
        return PortListeners(self._streams, self._ingress_address, address, attached.namespace)

    def _ingress_address(self, task: Endpoint) -> str:
        return self._plane.addressing.task(task, self._ingress.network_id) if self._ingress else ""

    async def _prepare(self, namespace: _Namespace) -> None:
        vips, can_sleep = namespace.vips, namespace.can_sleep
        desired = (frozenset(vips), can_sleep)
        if desired == namespace.written:
            return
        if vips and namespace.listener is None:
            try:
                namespace.listener = bind(rules.HOST, rules.PREFERRED_PORT, namespace.path)
            except OSError:
                namespace.listener = bind(rules.HOST, namespace=namespace.path)
            self._streams.serve(namespace.listener, partial(self._route, namespace))
        port = 0 if namespace.listener is None else namespace.listener.getsockname()[1]
        script = rules.build_script(vips, port, count_connections=can_sleep)
        await asyncio.to_thread(run_inside, namespace.path, partial(Nft().run, script))
        namespace.written = desired

    def _route(self, namespace: _Namespace, client: socket.socket) -> Destination | None:
        """Return the service that a task has addressed, if it is on one of the task's networks."""
        try:
            original = client.getsockopt(socket.IPPROTO_IP, _SO_ORIGINAL_DST, _SOCKADDR_BYTES)
            network_id, gate = namespace.vips[socket.inet_ntoa(original[4:8])]
        except (OSError, KeyError):
            return None
        address_of = partial(self._plane.addressing.task, network_id=network_id)
        port = int.from_bytes(original[2:4], "big")
        return Destination(gate, port, address_of, network_id, namespace.path)


def _count_opened() -> int:
    if not counter.exists(rules.TABLE, rules.OPENED):
        raise OSError("the connection counter is missing")
    return counter.packets(rules.TABLE, rules.OPENED)
