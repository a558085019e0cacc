"""Tests for a node's network: attachments, DNS names and restarts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from unittest import mock
from unittest.mock import AsyncMock

import pytest

from skep.api import codec
from skep.domain.base import ClusterId, NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachRequest, CheckBusyRequest, CheckBusyResponse
from skep.domain.messages.endpoints import (
    Endpoint,
    NameResolution,
    NetworkAttachment,
    NetworkEntry,
    NetworkQuery,
    NodeEntry,
    ServiceEndpoints,
)
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
    all_ports_error,
    node_error,
    service_error,
)
from skep.domain.rows.objects import Attachment, Vip
from skep.domain.spec.service import ExposedPort, Port
from skep.errors import CallError, Code, Retryable
from skep.netproxy.core.addressing import MOVED_DNS_PORT, KernelAddressing, RelayAddressing
from skep.netproxy.core.dataplane import AttachResult, Connections
from skep.netproxy.core.peers import Callers
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import Confinement, Listen, ScopeError, full_change
from skep.netproxy.dns.core.zones import NetworkZone
from skep.netproxy.dns.core.zones import ZoneStore as ZoneNames
from skep.netproxy.network.calls import worker_calls
from skep.netproxy.network.node import NodeNetwork
from skep.rpc.transport import GrpcTransport
from skep.runtime import quarantine
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, real_env
from tests.support.simulated import in_simulation
from tests.unit.netproxy.network.endpoints import APP, BACK, INGRESS

OWN = (ClusterId("c"), NodeId("n1"))
NETWORKS = {
    APP: NetworkEntry(network_id=APP, name="app", vni=4098, subnet="10.0.1.0/24"),
    BACK: NetworkEntry(
        network_id=BACK, name="back", vni=4099, subnet="10.0.2.0/24", is_internal=True
    ),
    INGRESS: NetworkEntry(
        network_id=INGRESS, name="ingress", vni=4097, subnet="10.255.0.0/16", is_ingress=True
    ),
}
DB = ServiceEndpoints(
    service_id=ServiceId("db"),
    name="db",
    exposed=(ExposedPort(target=5432),),
    endpoints=(
        Endpoint(
            task_id=TaskId("d1"),
            node_id=NodeId("n2"),
            address="127.32.16.9",
            attachments=(Attachment(network_id=APP, address="10.0.1.9"),),
            name="db.1",
        ),
    ),
    networks=(NetworkAttachment(network_id=APP),),
    vips=(Vip(network_id=APP, index=7, address="10.0.1.7"),),
)


class FakeDataplane:
    """A fake data plane that records its calls."""

    name = "kernel"
    connections: Connections

    def __init__(self, *, has_namespaces: bool = True) -> None:
        self.has_namespaces = has_namespaces
        self.addressing = KernelAddressing() if has_namespaces else RelayAddressing(32, 4)
        self.attached_ids: set[TaskId] = set()
        self.applied: list[ClusterSnapshot] = []
        self.error: str | None = None
        self.drift: tuple[NetproxyError, ...] = ()
        self.blocked: set[str] = set()

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        self.applied.append(snapshot)
        return ()

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        if self.error:
            raise Retryable(self.error)
        self.attached_ids.add(request.task_id)
        return (
            AttachResult(f"/ns/{request.task_id}", "/group")
            if self.has_namespaces
            else AttachResult()
        )

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        if self.error:
            raise Retryable(self.error)
        self.attached_ids -= set(task_ids)

    async def attached(self) -> frozenset[TaskId]:
        return frozenset(self.attached_ids)

    async def check_busy(
        self, task_id: TaskId, address: str, callers: Callers
    ) -> CheckBusyResponse:
        return CheckBusyResponse(connections=int(task_id in self.attached_ids))

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        if address in self.blocked:
            raise TimeoutError
        if self.error:
            raise ConnectionRefusedError(111, "Connection refused")
        return 1000

    async def differences(self) -> tuple[NetproxyError, ...]:
        return self.drift

    def facts(self) -> tuple[str, ...]:
        return ("a fact",)

    async def close(self, drain_s: float) -> None: ...


class FakeDnsServer:
    """A fake DNS process that records its calls."""

    def __init__(self) -> None:
        self.error: str | None = None
        self.scope_errors: dict[str, str] = {}
        self.zones: dict[NetworkId, NetworkZone] = {}
        self.listens: dict[str, Listen] = {}

    async def apply(
        self, zones: Iterable[NetworkZone], scopes: Iterable[Listen]
    ) -> tuple[ScopeError, ...]:
        if self.error:
            raise Retryable(self.error)
        self.zones = {NetworkId(zone.network_id): zone for zone in zones}
        self.listens = {listen.scope.scope_id: listen for listen in scopes}
        return tuple(
            ScopeError(*item) for item in self.scope_errors.items() if item[0] in self.listens
        )


DnsAddress = Callable[[int], tuple[str, int]]


# Virtual IPs 1 and 2 on this node.
VIPS_HERE = ("127.36.0.1", "127.36.0.2")


def shared_dns(set_number: int) -> tuple[str, int]:
    return f"127.36.255.{set_number}", 53


class Process:
    """One run of a netproxy process. Its state directory persists across runs."""

    def __init__(
        self, state_dir: Path, plane: FakeDataplane, dns_address: DnsAddress | None = None
    ) -> None:
        self.plane = plane
        self.server = FakeDnsServer()
        self.disk = RealDisk(state_dir)
        env = real_env("n1", GrpcTransport(), self.disk)
        self.network = NodeNetwork(env, OWN, plane, self.server, dns_address)

    async def apply_services(
        self, *services: ServiceEndpoints, version: int = 1
    ) -> tuple[NetproxyError, ...]:
        by_id = {service.service_id: service for service in services}
        snapshot = ClusterSnapshot(version, by_id, {}, NETWORKS)
        return await self.network.apply(snapshot)


def request(task: str, *networks: NetworkId, names: tuple[str, ...] = ()) -> AttachRequest:
    return AttachRequest(
        task_id=TaskId(task),
        service_id=ServiceId("web"),
        service_name="web",
        attachments=tuple(
            # The first task is at 10.0.0.3 on its first network.
            Attachment(network_id=network_id, address=f"10.0.{index}.{2 + int(task[1:])}")
            for index, network_id in enumerate(networks)
        ),
        names=names,
        hostname=f"web.1.{task}",
    )


def run(state_dir: Path, steps: Callable[[Process], Awaitable[None]], **plane: bool) -> None:
    async def main() -> None:
        dns_address = None if plane.get("has_namespaces", True) else shared_dns
        process = Process(state_dir, FakeDataplane(**plane), dns_address)
        try:
            async with asyncio.timeout(20):
                await steps(process)
        finally:
            process.disk.close()

    asyncio.run(main())


def test_task_with_a_namespace_has_dns_in_its_namespace(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(DB)
        response = await process.network.attach(request("t1", INGRESS, APP, names=("db",)))
        assert response.namespace == "/ns/t1"
        assert response.cgroup == "/group"
        assert response.address == "0.0.0.0"
        assert response.dns == "127.0.0.11:53"
        assert "nameserver 127.0.0.11" in response.resolv_conf
        assert response.hosts.endswith("10.0.0.3\tweb.1.t1\n")
        assert response.vips == (("db", "10.0.1.7"),)
        listen = process.server.listens["t1"]
        assert (listen.address, listen.port, listen.namespace) == ("127.0.0.11", 53, "/ns/t1")
        assert listen.scope.networks == (APP,)
        assert listen.scope.forwards
        assert [
            r.addresses for r in process.server.zones[APP].records.values() if r.name == "db"
        ] == [("10.0.1.7",)]

    run(tmp_path, steps)


def test_namespace_keeps_what_its_dependents_need(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        def served() -> dict[str, tuple[int, Confinement]]:
            return {key: (at.port, at.confinement) for key, at in process.server.listens.items()}

        await process.apply_services(DB)
        vpn = replace(request("t1", APP), is_network_admin=True)
        dependent = replace(request("t2"), joins="/ns/t1")
        with pytest.raises(CallError, match="owner is not attached"):
            await process.network.attach(dependent)
        await process.network.attach(vpn)
        assert served() == {"t1": (MOVED_DNS_PORT, Confinement.PREFERRED)}
        await process.network.attach(dependent)
        await process.network.attach(vpn)
        assert served() == {"t1": (MOVED_DNS_PORT, Confinement.REQUIRED)}

        await process.network.detach((vpn.task_id,))
        await process.network.attach(request("t1", APP))
        await process.network.attach(dependent)
        assert served() == {"t1": (53, Confinement.NONE)}
        await process.network.attach(replace(dependent, is_network_admin=True))
        assert served() == {"t1": (MOVED_DNS_PORT, Confinement.REQUIRED)}

    run(tmp_path, steps)


def test_without_namespaces_tasks_on_the_same_networks_share_a_dns_address(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(DB)
        first = await process.network.attach(request("t1", APP, names=("db",)))
        assert first.dns == "127.36.255.0:53"
        assert (first.namespace, first.address) == ("", "")
        assert first.vips == (("db", "127.36.0.7"),)
        assert (await process.network.attach(request("t2", APP))).dns == first.dns
        assert (await process.network.attach(request("t3", BACK, APP))).dns == "127.36.255.1:53"
        await process.network.detach((TaskId("t1"),))
        assert set(process.server.listens) == {"set-0", "set-1"}
        await process.network.detach((TaskId("t2"),))
        assert set(process.server.listens) == {"set-1"}

    run(tmp_path, steps, has_namespaces=False)


def stack_db(stack: str, number: int) -> ServiceEndpoints:
    """Return a stack's `db` service on the shared network."""
    endpoint = replace(
        DB.endpoints[0],
        task_id=TaskId(stack),
        address=f"127.32.16.{number}",
        attachments=(Attachment(network_id=APP, address=f"10.0.1.{number}"),),
    )
    return replace(
        DB,
        service_id=ServiceId(stack),
        name=f"{stack}_db",
        stack=stack,
        endpoints=(endpoint,),
        networks=(NetworkAttachment(network_id=APP, aliases=("db",)),),
        vips=(Vip(network_id=APP, index=number, address=f"10.0.1.{100 + number}"),),
    )


@pytest.mark.parametrize("has_namespaces", [True, False])
def test_task_resolves_the_service_of_its_own_stack(tmp_path: Path, has_namespaces: bool) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(stack_db("alpha", 1), stack_db("zeta", 2))
        vips, dns = [], set()
        for task, stack in (("t1", "alpha"), ("t2", "zeta"), ("t3", "zeta")):
            attach_request = replace(request(task, INGRESS, APP, names=("db",)), stack=stack)
            response = await process.network.attach(attach_request)
            vips += [address for _, address in response.vips]
            dns.add(response.dns)
        first, second = ("10.0.1.101", "10.0.1.102") if has_namespaces else VIPS_HERE
        assert vips == [first, second, second]
        assert len(dns) == (1 if has_namespaces else 2)
        names = ZoneNames()
        changes = tuple(full_change(zone) for zone in process.server.zones.values())
        names.change_networks(1, changes, (), is_complete=True)
        for scope, address in (("t2", second),) if has_namespaces else (("set-1", second),):
            view = names.put_scope(process.server.listens[scope].scope)
            _, entry = names.find(view, "db")
            assert entry is not None
            assert entry.record.addresses == (address,)

        question = NetworkQuery(id="q", name="db", task_id=TaskId("t2"))
        diagnosis = (await process.network.diagnose(question)).resolution
        assert diagnosis is not None
        assert (diagnosis.service, diagnosis.network, diagnosis.addresses) == (
            "zeta_db",
            "app",
            (second,),
        )
        assert (
            diagnosis.reason
            == "the task's own stack takes precedence over alpha_db, which also has this name"
        )
        assert len(diagnosis.probes) == 1

    run(tmp_path, steps, has_namespaces=has_namespaces)


def test_diagnosis_lists_all_services_that_share_a_name(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(stack_db("alpha", 1), stack_db("zeta", 2))
        await process.network.attach(request("t1", APP))
        question = NetworkQuery(id="q", name="db", task_id=TaskId("t1"))
        diagnosis = (await process.network.diagnose(question)).resolution
        assert diagnosis is not None
        assert (diagnosis.service, diagnosis.sharing) == ("alpha_db", ("zeta_db",))
        assert [probe.address for probe in diagnosis.probes] == ["10.0.1.1", "10.0.1.2"]
        assert "use a full service name to select one" in diagnosis.reason

    run(tmp_path, steps)


def test_task_on_internal_networks_only_has_no_forwarding(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services()
        for task, networks, forwards in (
            ("t1", (BACK,), False),
            ("t2", (BACK, APP), True),
            ("t3", (BACK, INGRESS), False),
            ("t5", (INGRESS,), True),
            ("t4", (), True),
        ):
            await process.network.attach(request(task, *networks))
            assert process.server.listens[task].scope.forwards is forwards, task

    run(tmp_path, steps)


def test_task_waits_for_networks_that_are_not_known_yet(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        with pytest.raises(CallError, match="network app is not known on this node yet") as caught:
            await process.network.attach(request("t1", APP))
        assert caught.value.code is Code.UNAVAILABLE
        await process.apply_services()
        with pytest.raises(CallError, match="service 'db' not found on the task's networks"):
            await process.network.attach(request("t1", APP, names=("db",)))
        assert process.plane.attached_ids == set()
        await process.apply_services(replace(DB, vips=()))
        with pytest.raises(CallError, match="service 'db' not found"):
            await process.network.attach(request("t1", APP, names=("db",)))
        await process.apply_services(DB)
        await process.network.attach(request("t1", APP, names=("db",)))
        assert process.plane.attached_ids == {"t1"}

    run(tmp_path, steps)


@pytest.mark.parametrize("is_hold", [False, True])
def test_detach_rejects_an_attach_that_is_waiting_for_its_network(
    tmp_path: Path, is_hold: bool
) -> None:
    """The worker has canceled the attach, but its handler may learn of that only later."""

    async def steps(process: Process) -> None:
        waiting = asyncio.ensure_future(process.network.attach(request("t1", APP)))
        await asyncio.sleep(0)
        await (process.network.hold(()) if is_hold else process.network.detach((TaskId("t1"),)))
        await process.apply_services(DB)
        with pytest.raises(CallError, match="was detached"):
            await waiting
        assert process.plane.attached_ids == set()
        await process.network.attach(request("t1", APP))
        assert process.plane.attached_ids == {"t1"}

    run(tmp_path, steps)


def test_attachments_survive_a_restart(tmp_path: Path) -> None:
    async def first(process: Process) -> None:
        await process.apply_services(DB)
        await process.network.attach(request("t1", APP))
        await process.network.attach(request("t2", APP))

    async def second(process: Process) -> None:
        assert process.server.listens == {}
        await process.apply_services(DB)
        assert process.plane.attached_ids == {"t1", "t2"}
        assert set(process.server.listens) == {"t1", "t2"}
        await process.network.detach((TaskId("t1"),))

    async def third(process: Process) -> None:
        process.plane.error = "no memory"
        problems = await process.apply_services(DB)
        assert problems == (service_error("web", "failed to attach task t2: no memory"),)
        process.plane.error = None
        assert await process.apply_services(DB, version=2) == ()
        assert set(process.server.listens) == {"t2"}

    for process in (first, second, third):
        run(tmp_path, process)


@pytest.mark.parametrize("content", [b"", b"garbage", None])
def test_running_tasks_keep_their_networks_when_saved_attachments_are_unreadable(
    tmp_path: Path, content: bytes | None
) -> None:
    t1, t2, without_network = TaskId("t1"), TaskId("t2"), TaskId("needs no network")

    async def first(process: Process) -> None:
        await process.apply_services(DB)
        for task_id in (t1, t2):
            await process.network.attach(request(task_id, APP))

    async def second(process: Process) -> None:
        process.plane.attached_ids = {t1, t2}
        with pytest.raises(Retryable, match="waiting for the worker to reattach"):
            await process.apply_services(DB)
        await process.network._detach_orphans()
        assert process.plane.attached_ids == {t1, t2}
        # The worker reports these tasks; t2 has exited in the meantime.
        assert await process.network.hold((t1, without_network)) == (without_network, t1)
        await process.network.attach(request("t1", APP))

    async def third(process: Process) -> None:
        process.plane.attached_ids = {t1}
        with pytest.raises(Retryable, match="waiting for the worker to reattach"):
            await process.apply_services(DB)
        assert await process.network.hold((t1, without_network)) == (without_network,)
        assert await process.network.hold((t1, without_network)) == ()
        await process.apply_services(DB)
        assert set(process.server.listens) == process.plane.attached_ids == {"t1"}

    run(tmp_path, first)
    [path] = tmp_path.rglob("attachments")
    path.unlink()
    if content is None:
        path.mkdir()
    else:
        path.write_bytes(content)
    run(tmp_path, second)
    assert quarantine.count([path.parent]) == 1
    run(tmp_path, third)


def test_leftovers_are_removed_even_if_unrecorded(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services()
        for task in ("t1", "t2"):
            await process.network.attach(request(task, APP))
        process.plane.attached_ids.add(TaskId("stray"))
        await process.network.hold((TaskId("t2"), TaskId("never attached")))
        assert process.plane.attached_ids == {"t2"}
        assert set(process.server.listens) == {"t2"}
        assert set(process.network.attached.by_task) == {"t2"}

    run(tmp_path, steps)


def test_attachment_that_failed_to_save_is_saved_on_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def first(process: Process) -> None:
        async def full(name: str, data: bytes) -> None:
            raise OSError("no space left on device")

        await process.apply_services()
        with monkeypatch.context() as patch:
            patch.setattr(process.disk, "replace", full)
            with pytest.raises(Retryable, match="no space left"):
                await process.network.attach(request("t1", APP))
        await process.network.attach(request("t1", APP))

    async def second(process: Process) -> None:
        await process.apply_services()
        assert process.plane.attached_ids == {"t1"}
        process.plane.error = "busy"
        with pytest.raises(Retryable, match="busy"):
            await process.network.detach((TaskId("t1"),))
        process.plane.error = None
        await process.network.detach((TaskId("t1"),))

    async def third(process: Process) -> None:
        await process.apply_services()
        assert process.plane.attached_ids == set()

    for process in (first, second, third):
        run(tmp_path, process)


def test_attachment_whose_address_was_reassigned_is_removed(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services()
        for task in ("t1", "t2"):
            await process.network.attach(request(task, APP))
        successor = replace(request("t3", APP), attachments=request("t1", APP).attachments)
        process.plane.error = "busy"
        with pytest.raises(Retryable, match="busy"):
            await process.network.attach(successor)
        process.plane.error = None
        await process.network.attach(successor)
        assert process.plane.attached_ids == {"t2", "t3"}
        # The same address on another network does not conflict.
        on_back = replace(successor.attachments[0], network_id=BACK)
        await process.network.attach(replace(request("t4", BACK), attachments=(on_back,)))
        assert process.plane.attached_ids == {"t2", "t3", "t4"}

    run(tmp_path, steps)


def test_task_is_detached_before_it_is_attached_with_other_addresses(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services()
        await process.network.attach(request("t1", APP))
        changed = replace(request("t1", APP), attachments=request("t2", APP).attachments)
        with mock.patch.object(process.plane, "detach", wraps=process.plane.detach) as detach:
            await process.network.attach(changed)
        detach.assert_called_once_with(("t1",))
        assert process.plane.attached_ids == {"t1"}

    run(tmp_path, steps)


def test_names_are_applied_before_a_version_is_reported(tmp_path: Path) -> None:
    """Once a version without a task is acknowledged, no name may resolve to the task."""

    async def steps(process: Process) -> None:
        await process.apply_services(DB)
        gone = replace(DB, endpoints=())
        await process.apply_services(gone, version=2)
        tasks = [r for r in process.server.zones[APP].records.values() if r.name == "tasks.db"]
        assert [record.addresses for record in tasks] == [()]
        assert [snapshot.version for snapshot in process.plane.applied] == [1, 2]

    run(tmp_path, steps)


def test_diagnosis_explains_a_name(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(DB)
        await process.network.attach(request("t1", APP))
        await process.network.attach(request("t2", BACK))

        async def ask(name: str, task: str) -> NameResolution:
            question = NetworkQuery(id="q", name=name, task_id=TaskId(task))
            response = (await process.network.diagnose(question)).resolution
            assert response is not None
            return response

        response = await ask("db", "t1")
        assert (response.kind, response.network, response.service) == ("vip", "app", "db")
        assert response.addresses == ("10.0.1.7",)
        [probe] = response.probes
        assert (probe.address, probe.latency_ns, probe.error) == ("10.0.1.9", 1000, "")
        process.plane.error = "down"
        [probe] = (await ask("tasks.db", "t1")).probes
        assert (probe.latency_ns, probe.error) == (None, "Connection refused on port 5432")
        unknown = await ask("db", "t2")
        assert unknown.kind == "unknown"
        assert unknown.reason == "no service with this name exists on the task's networks"
        assert "has no networks" in (await ask("db", "t9")).reason
        process.plane.drift = (node_error("a bridge is missing"),)
        report = await process.network.diagnose(NetworkQuery(id="q"))
        assert report.differences == ("a bridge is missing",)
        assert report.details == ("2 attached tasks", "a fact")

    run(tmp_path, steps)


def test_firewall_between_two_nodes_is_detected(tmp_path: Path) -> None:
    """It drops some requests to published ports without the managers noticing."""
    address = "10.255.0.9"
    web = replace(
        DB,
        ports=(Port(target=80, published=8080),),
        endpoints=(
            replace(
                DB.endpoints[0], attachments=(Attachment(network_id=INGRESS, address=address),)
            ),
        ),
    )
    node = NodeEntry(node_id=NodeId("n2"), name="w2")

    async def steps(process: Process) -> None:
        services = {web.service_id: web}
        await process.network.apply(ClusterSnapshot(1, services, {node.node_id: node}, NETWORKS))
        assert not (await process.network.diagnose(NetworkQuery(id="q"))).differences
        process.plane.blocked = {address}
        [difference] = (await process.network.diagnose(NetworkQuery(id="q"))).differences
        assert "cannot reach db.1 on w2" in difference
        assert "a firewall blocks UDP port 4789" in difference

    run(tmp_path, steps)


def test_first_apply_has_the_networks_of_all_attached_tasks(tmp_path: Path) -> None:
    """A restart must not remove a task's network because another task is handled first."""

    async def first(process: Process) -> None:
        await process.apply_services(DB)
        await process.network.attach(request("t1", APP))
        await process.network.attach(request("t2", BACK))

    async def second(process: Process) -> None:
        # The saved snapshot may be older than the attachment.
        await process.network.apply(ClusterSnapshot(1))
        [applied] = process.plane.applied
        assert applied.here == {APP, BACK}
        assert applied.tasks == {"t1", "t2"}
        assert applied.networks[APP].vni == 4098

    for process in (first, second):
        run(tmp_path, process)


def test_version_counts_as_applied_only_with_its_names(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(DB)
        process.server.error = "no answer"
        with pytest.raises(Retryable, match="no answer"):
            await process.apply_services(DB, version=2)
        assert [d.version for d in process.plane.applied] == [1, 2], (
            "the data plane does not wait for DNS"
        )
        process.server.error = None
        process.server.scope_errors = {"t9": "port 53 is taken"}
        assert await process.apply_services(DB, version=3) == ()

    run(tmp_path, steps)


def test_router_is_updated_although_dns_fails(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        update = process.network.on_applied = AsyncMock(return_value=())
        process.server.error = "no answer"
        with pytest.raises(Retryable, match="no answer"):
            await process.apply_services(DB, version=2)
        assert [call.args[0].version for call in update.call_args_list] == [2]

    run(tmp_path, steps)


def test_dns_problem_of_another_task_does_not_fail_an_attach(tmp_path: Path) -> None:
    async def steps(process: Process) -> None:
        await process.apply_services(DB)
        process.server.scope_errors = {"t1": "no such namespace"}
        with pytest.raises(Retryable, match="no such namespace"):
            await process.network.attach(request("t1", APP))
        await process.network.attach(request("t2", APP))
        assert await process.apply_services(DB) == (node_error("names: t1: no such namespace"),)

    run(tmp_path, steps)


def test_detached_task_is_dropped_from_disk_before_its_cleanup(tmp_path: Path) -> None:
    async def first(process: Process) -> None:
        await process.apply_services(DB)
        await process.network.attach(request("t1", APP))

        async def killed(task_ids: Iterable[TaskId]) -> None:
            raise ConnectionAbortedError("killed at this very line")

        process.plane.detach = killed  # type: ignore[method-assign]
        with pytest.raises(ConnectionAbortedError):
            await process.network.detach((TaskId("t1"),))

    async def second(process: Process) -> None:
        process.plane.attached_ids = {TaskId("t1")}
        await process.apply_services(DB)
        assert process.network.attached.by_task == {}
        await process.network.hold(())
        assert process.plane.attached_ids == set()

    for process in (first, second):
        run(tmp_path, process)


def test_busy_check_responds_during_an_apply(tmp_path: Path) -> None:
    """Stopping a task must not wait for a change to be applied."""

    async def steps(process: Process) -> None:
        await process.apply_services()
        await process.network.attach(request("t1", APP))
        call_busy = worker_calls(process.network, OWN[1], process.plane).calls[
            "skep.v1.Netproxy/CheckBusy"
        ]
        async with process.network._lock:
            for task_id, count in ((TaskId("t1"), 1), (TaskId("t2"), 0)):
                response = await call_busy(codec.encode(CheckBusyRequest(task_id=task_id)))
                assert codec.decode(CheckBusyResponse, response) == CheckBusyResponse(
                    connections=count
                )

    run(tmp_path, steps)


def test_leftovers_are_removed_despite_frequent_changes() -> None:
    async def body(env: Env) -> None:
        plane = FakeDataplane()
        network = NodeNetwork(env, OWN, plane, FakeDnsServer(), None)
        audit = env.spawn("audit", network.audit())
        plane.attached_ids = {TaskId("t9")}
        for version in range(1, 15):
            await network.apply(ClusterSnapshot(version))
            await asyncio.sleep(5.0)
        assert plane.attached_ids == set()
        audit.cancel()

    in_simulation(body, range(1))


def test_member_is_attached_once_it_can_resolve_its_own_names() -> None:
    async def body(env: Env) -> None:
        network = NodeNetwork(env, OWN, FakeDataplane(), FakeDnsServer(), None)
        await network.apply(ClusterSnapshot(1, {}, {}, NETWORKS))
        member = replace(request("t1", APP), needs_own_names=True)
        attaching = env.spawn("attach", network.attach(member))
        await env.clock.sleep(0.5)
        assert not attaching.done()
        task = Endpoint(task_id=member.task_id, node_id=OWN[1], address="", name_rank=1)
        service = ServiceEndpoints(
            service_id=member.service_id, name="web", inactive_endpoints=(task,)
        )
        await network.apply(ClusterSnapshot(2, {service.service_id: service}, {}, NETWORKS))
        await env.clock.within(0.1, attaching)

    in_simulation(body, range(1))


def test_task_is_attached_as_soon_as_managers_have_sent_its_network() -> None:
    """Managers send a network when its first task is assigned, but the worker may be faster."""

    async def body(env: Env) -> None:
        network = NodeNetwork(env, OWN, FakeDataplane(), FakeDnsServer(), None)
        await network.apply(ClusterSnapshot(1, {}, {}, NETWORKS))
        await network.attach(request("t1", APP))
        # The managers consider the task finished, so this node no longer has the network's names.
        await network.apply(ClusterSnapshot(2))
        attaching = env.spawn("attach", network.attach(request("t2", APP)))
        await env.clock.sleep(0.1)
        assert not attaching.done()
        started_at = env.now()
        await network.apply(ClusterSnapshot(3, {}, {}, NETWORKS))
        await attaching
        assert env.now() - started_at < 0.1

    in_simulation(body, range(1))


def test_network_is_removed_with_its_last_task_without_a_manager_update() -> None:
    """After a reboot, a node removes tasks that its managers already know have exited."""

    async def body(env: Env) -> None:
        plane = FakeDataplane()
        network = NodeNetwork(env, OWN, plane, FakeDnsServer(), None)
        audit = env.spawn("audit", network.audit())
        await network.apply(ClusterSnapshot(1, {}, {}, NETWORKS))
        for task in ("t1", "t2"):
            await network.attach(request(task, APP))
        await network.apply(ClusterSnapshot(2, {}, {}, NETWORKS))
        await network.detach((TaskId("t1"),))
        await asyncio.sleep(2.0)
        assert plane.applied[-1].here == {APP}
        await network.detach((TaskId("t2"),))
        await asyncio.sleep(2.0)
        assert plane.applied[-1].here == set()
        audit.cancel()

    in_simulation(body, range(1))


def test_unrepairable_drift_is_reported_until_it_is_gone() -> None:
    missing = all_ports_error("their table is missing")
    reports: list[None] = []

    async def body(env: Env) -> None:
        reports.clear()
        plane, snapshot = FakeDataplane(), ClusterSnapshot(1)
        network = NodeNetwork(env, OWN, plane, FakeDnsServer(), None)
        network.checks.on_drift_changed = lambda: reports.append(None)
        audit = env.spawn("audit", network.audit())
        assert await network.apply(snapshot) == ()
        await asyncio.sleep(5.0)
        assert reports == []
        assert await network.apply(snapshot) == ()
        plane.drift = (missing,)
        # Soon after the change, not after a full period.
        await asyncio.sleep(2.0)
        assert len(reports) == 1
        assert await network.apply(snapshot) == (missing,)
        plane.drift = ()
        await asyncio.sleep(2.0)
        assert len(reports) == 2
        assert await network.apply(snapshot) == ()
        audit.cancel()

    in_simulation(body, range(1))


def test_change_of_remote_tasks_causes_no_early_drift_check() -> None:
    missing = all_ports_error("their table is missing")
    web = ServiceEndpoints(service_id=ServiceId("web"), name="web")
    remote = Endpoint(task_id=TaskId("t1"), node_id=NodeId("there"), address="")

    async def body(env: Env) -> None:
        plane = FakeDataplane()
        network = NodeNetwork(env, OWN, plane, FakeDnsServer(), None)
        audit = env.spawn("audit", network.audit())

        async def find_drift(version: int, service: ServiceEndpoints) -> tuple[object, ...]:
            await network.apply(ClusterSnapshot(version, {service.service_id: service}))
            await asyncio.sleep(3.0)
            return network.checks.drift

        assert await find_drift(1, web) == ()
        plane.drift = (missing,)
        assert await find_drift(2, replace(web, endpoints=(remote,))) == ()
        assert await find_drift(3, replace(web, ports=(Port(target=80),))) == (missing,)
        audit.cancel()

    in_simulation(body, range(1))
