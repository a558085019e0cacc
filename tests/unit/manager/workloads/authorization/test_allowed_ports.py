"""Tests for the ports that a deployer may publish and that a service may keep."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from skep.discovery.local.core import Ports
from skep.domain import address
from skep.domain.base import replace
from skep.domain.ingress import PING_PORT
from skep.domain.messages.control import DeployStackRequest, RollbackServiceRequest
from skep.domain.ports import find_reservation
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import Port, PortMode, Protocol, ServiceMode, ServiceSpec
from skep.errors import Rejected
from skep.manager.api.control.core.services import rollback_service, update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.orchestration.allocator.core.numbers import DYNAMIC_PORT_FIRST, DYNAMIC_PORT_LAST
from skep.manager.workloads.authorization.core.allowed_ports import change_allowed_ports
from tests.unit.manager.api.control.deployers import ANNA, World, deployment, spec, update_request

pytestmark = pytest.mark.slow


def publish(*numbers: int | None, name: str = "shop_web", **options: Any) -> ServiceSpec:
    ports = tuple(Port(target=80, published=number, **options) for number in numbers)
    return replace(spec(name), ports=ports)


def pruning(*services: ServiceSpec, **options: Any) -> DeployStackRequest:
    return deployment("shop", *services, prune=True, **options)


def delete_removed_services(world: World) -> None:
    for service in list(world.tables.all(Service)):
        if service.is_removing:
            world.transact(lambda tx, row=service: tx.remove(Service, row.id))


@pytest.mark.parametrize("mode", PortMode)
@pytest.mark.parametrize("protocol", Protocol)
def test_privileged_ports_need_an_admins_permission(mode: PortMode, protocol: Protocol) -> None:
    world = World()
    service = publish(1024, 80, 443, 1023, None, mode=mode, protocol=protocol)
    message = (
        f"spec.ports[1].published: service 'shop_web' cannot publish port 80/{protocol.value}: "
        "deployer anna may publish only ports 1024-65535; to allow more, an admin can run: skep "
        "user limit anna --ports-add 80,443,1023"
    )
    assert world.expect_denied(update_service, update_request(service)) == message
    assert world.expect_denied(deploy_stack, pruning(service)) == message
    world.expect_denied(deploy_stack, pruning(service, rollback=True))
    world.expect_denied(deploy_stack, pruning(replace(service, name="shop_new")))
    user = change_allowed_ports(ANNA, message.split()[-1], "")
    world.as_user(deploy_stack, pruning(service), user)


@pytest.mark.parametrize(
    ("number", "protocol"),
    [(51820, Protocol.UDP), (24007, Protocol.TCP), (49152, Protocol.TCP), (60999, Protocol.TCP)],
)
def test_no_range_allows_a_reserved_port(number: int, protocol: Protocol) -> None:
    world, service = World(), publish(number, protocol=protocol)
    message = world.expect_denied(deploy_stack, pruning(service), replace(ANNA, ports="1-65535"))
    assert "Skep reserves" in message
    assert "user limit" not in message
    world.deploy(service, name="shop")  # Admins may publish reserved ports.
    world.as_user(deploy_stack, pruning(replace(service, replicas=2)))


def test_a_service_keeps_its_ports_through_updates_and_rollbacks() -> None:
    world = World()
    world.transact(lambda tx: world.call(update_service, tx, update_request(publish(80))))
    world.as_user(update_service, update_request(replace(publish(80), labels=(("a", "b"),))))
    world.expect_denied(update_service, update_request(publish(80, 22)))
    world.expect_denied(update_service, update_request(publish(80, protocol=Protocol.UDP)))
    world.as_user(update_service, update_request(publish(8080)))
    request = RollbackServiceRequest(request_id="r", ref="shop_web", revision=2)
    world.as_user(rollback_service, request)
    assert world.service("shop_web").spec.ports == publish(80).ports


def test_a_port_on_one_address_does_not_extend_to_others() -> None:
    world = World()
    world.deploy(publish(22, host_ip="10.0.0.1"), name="shop")
    world.expect_denied(deploy_stack, pruning(publish(22)))
    world.expect_denied(deploy_stack, pruning(publish(22, host_ip="10.0.0.2")))


def test_a_port_follows_a_rename_and_the_rollback_of_a_pruned_service() -> None:
    world = World()
    world.deploy(publish(80), name="shop")
    world.as_user(deploy_stack, pruning(publish(80, name="shop_site")))
    world.as_user(deploy_stack, pruning(spec("shop_other")))
    delete_removed_services(world)
    world.as_user(deploy_stack, pruning(publish(80), rollback=True))
    assert world.service("shop_web").spec.ports == publish(80).ports


def test_a_port_does_not_spread_to_other_services_or_stacks() -> None:
    world, holder = World(), publish(80, mode=PortMode.HOST)
    world.deploy(holder, name="shop")
    world.expect_denied(deploy_stack, pruning(holder, replace(holder, name="shop_second")))
    world.as_user(deploy_stack, pruning(spec("shop_other")))
    world.expect_denied(deploy_stack, deployment("shop2", replace(holder, name="shop2_web")))


def test_stored_job_does_not_grant_a_port() -> None:
    world, job = World(), replace(publish(22, name="shop_job"), mode=ServiceMode.REPLICATED_JOB)
    assert "22/tcp" in world.expect_denied(deploy_stack, pruning(job, rollback=True))
    # The revision of such a job may not have been authorized.
    revision = next(row for row in world.tables.all(StackRevision) if row.spec.name == "shop")
    unchecked = replace(revision, spec=pruning(job).spec, is_checked=False)
    world.transact(lambda tx: tx.update(unchecked))
    assert "22/tcp" in world.expect_denied(deploy_stack, pruning(publish(22)))


def test_ranges_are_merged_and_split() -> None:
    assert change_allowed_ports(ANNA, "443, 80,81,1000-2000", "9000-9999").ports == (
        "80-81,443,1000-8999,10000-65535"
    )
    without_ports = change_allowed_ports(ANNA, "", "1-65535")
    assert "no fixed ports" in World().expect_denied(
        deploy_stack, pruning(publish(8080)), without_ports
    )
    World().as_user(deploy_stack, pruning(publish(None)), without_ports)


@pytest.mark.parametrize(
    ("added", "removed", "message"),
    [
        ("http", "", "ports_added: 'http' is not a port number"),
        ("80,", "", "is not a port number"),
        ("", "0", "ports_removed: port 0 is out of range"),
        ("80-90", "85", "port 85 is both added and removed"),
        ("80,7410", "", "deployers can never publish 7410"),
        ("", ",".join(map(str, range(2000, 2128, 2))), "more than 64 ports or ranges"),
    ],
)
def test_invalid_changes_are_rejected(added: str, removed: str, message: str) -> None:
    with pytest.raises(Rejected, match=message):
        change_allowed_ports(ANNA, added, removed)


def test_a_viewer_gets_no_ports() -> None:
    with pytest.raises(Rejected, match="is not a deployer"):
        change_allowed_ports(replace(ANNA, role=UserRole.VIEWER), "80", "")


def test_reserved_ports_cover_all_components_and_no_dynamic_port() -> None:
    constants = {name: value for name, value in vars(address).items() if name.endswith("_PORT")}
    udp = [constants.pop("VXLAN_PORT"), constants.pop("WIREGUARD_PORT"), Ports().control]
    tcp = [*constants.values(), *msgspec.structs.astuple(Ports()), PING_PORT]
    assert all(find_reservation(number, Protocol.UDP) for number in udp)
    assert all(find_reservation(number, Protocol.TCP) for number in tcp)
    dynamic = range(DYNAMIC_PORT_FIRST, DYNAMIC_PORT_LAST + 1)
    assert not any(find_reservation(number, kind) for number in dynamic for kind in Protocol)
