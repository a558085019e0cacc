"""Deployers get no access to a node through a volume's name or options."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import Pairs, VolumeId, pairs, replace
from skep.domain.messages.control import RollbackServiceRequest
from skep.domain.messages.execution import VolumeAction
from skep.domain.options.confinement import (
    check_expanded_mounts,
    check_expanded_run,
    find_unsafe_mount,
)
from skep.domain.options.templates import task_hostname
from skep.domain.rows.objects import Revision, Service, Volume
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec, ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.services import rollback_service, update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.services.revisions import REVISION_HISTORY_LIMIT
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core.volumes import rejection_reason, remove_volume
from skep.worker.engine.docker.core.mounts import (
    as_mount,
    changes_access,
    find_node_access,
    has_other_storage,
    is_storage_volume,
    to_engine_volume,
)
from skep.worker.storage.core.driver import MountSource
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.api.control.deployers import (
    ANNA,
    EVERYWHERE,
    World,
    deployment,
    remove_request,
    spec,
    update_request,
)
from tests.unit.manager.build import node, task

BIND = pairs({"type": "none", "o": "bind", "device": "/srv/canary"})
MEMORY = pairs({"type": "tmpfs", "device": "tmpfs"})
DEPLOYER, ADMIN = "deployer anna", "admin root"


def volume(source: str = "shop_host", **fields: Any) -> Mount:
    return Mount(kind=MountKind.VOLUME, source=source, target="/v", **fields)


def options(kind: str, flags: str, device: str = ":/export") -> Pairs:
    return pairs({"type": kind, "o": flags, "device": device})


def with_run(old: ServiceSpec, **fields: Any) -> ServiceSpec:
    return replace(old, task=replace(old.task, run=replace(old.task.run, **fields)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "mount",
    [
        volume(),
        volume(driver="local"),
        volume("{{.Stack.Name}}_host"),
        volume(driver_options=MEMORY),
    ],
)
def test_deployer_cannot_mount_volume_defined_by_admin_service(mount: Mount) -> None:
    world = World()
    world.deploy(replace(spec("shop_agent", mounts=(volume(driver_options=BIND),)), replicas=3))
    reader = spec("shop2_new", mounts=(replace(mount, source="shop_host"),))
    message = world.expect_denied(deploy_stack, deployment("shop2", reader), EVERYWHERE)
    assert "was defined with a volume backed by a host directory" in message
    request = deployment("shop", spec("shop_agent", mounts=(mount,)))
    assert "read-only" in world.expect_denied(deploy_stack, request)
    row = Volume(id=VolumeId("v"), name="shop_host", stack="shop")
    with pytest.raises(CallError, match="read-only"):
        permissions.check_volume(world.tables, ANNA, row)


def test_assignment_is_restricted_if_deployer_chose_what_runs() -> None:
    world = World()

    def is_restricted_after(author: str, change: ServiceSpec | int) -> bool:
        def write(tx: Transaction) -> None:
            act_for(tx, author)
            if isinstance(change, int):
                rollback = RollbackServiceRequest(request_id="r", ref="shop_web", revision=change)
                world.call(rollback_service, tx, rollback)
            else:
                world.call(update_service, tx, update_request(change))

        world.transact(write)
        service = world.service("shop_web")
        row = replace(task(), service_id=service.id, revision=service.task_revision)
        assignment = Dependencies(world.tables).assignment(row)
        assert assignment is not None
        return not assignment.principal.is_admin

    admin_spec = replace(with_run(world.service("shop_web").spec, mounts=(volume(),)), replicas=3)
    assert not is_restricted_after(ADMIN, admin_spec)
    assert not is_restricted_after(DEPLOYER, replace(admin_spec, replicas=2))
    restarted = replace(admin_spec, task=replace(admin_spec.task, force_update=1))
    assert not is_restricted_after(DEPLOYER, restarted)
    assert is_restricted_after(DEPLOYER, with_run(admin_spec, pre_stop=(Hook(command=("id",)),)))
    deployer_spec = with_run(admin_spec, args=("id",))
    assert is_restricted_after(DEPLOYER, deployer_spec)
    assert is_restricted_after(
        ADMIN, replace(deployer_spec, task=replace(deployer_spec.task, force_update=2))
    )
    assert is_restricted_after(ADMIN, with_run(deployer_spec, env=(("A", "b"),)))
    assert not is_restricted_after(DEPLOYER, 2)
    assert is_restricted_after(ADMIN, deployer_spec)
    assert not is_restricted_after(ADMIN, with_run(deployer_spec, mounts=(volume("other"),)))


@pytest.mark.parametrize(
    ("driver_options", "is_allowed"),
    [
        (options("nfs", "addr=fe80::1%eth0,nfsvers=4.1,soft,rw", ":/a/{{.Task.Slot}}"), True),
        (options("cifs", "username=a b,password=p$'=!,file_mode=0644", "//host/c$"), True),
        (options("tmpfs", "size=50%,uid=1000", "tmpfs"), True),
        (options("tmpfs", 'size="1m"', "tmpfs"), False),
        (options("cifs", 'password="a"', "//host/share"), False),
        (options("cifs", "credentials=/srv/canary", "//host/share"), False),
        (options("tmpfs", "suid", "tmpfs"), False),
        (options("tmpfs", "dev", "tmpfs"), False),
        (options("nfs", "rw", "-a"), False),
        (options("nfs", "rw", ":/a,b"), False),
        (options("nfs,tmpfs", "rw"), False),
        ((*MEMORY, ("O", "rw")), False),
    ],
)
def test_volume_options_come_from_an_allowlist(driver_options: Pairs, is_allowed: bool) -> None:
    assert (find_unsafe_mount(volume(driver_options=driver_options)) == "") is is_allowed


@pytest.mark.parametrize("option", [("uid", "0,ro"), ("gid", "{{.Task.Slot}}"), ("exec", "1,ro")])
def test_tmpfs_option_cannot_contain_another_option(option: tuple[str, str]) -> None:
    mount = Mount(kind=MountKind.TMPFS, target="/t", driver_options=(option,))
    request = deployment("shop", spec("shop_web", mounts=(mount,)))
    assert f"the mount options {option[0]}" in World().expect_denied(deploy_stack, request)


@pytest.mark.parametrize("device", [":/a,b", ":/{{a,b}}", "-a"])
def test_options_are_checked_again_after_templates(device: str) -> None:
    declared = [volume(driver_options=options("nfs", "rw", "{{.Service.Labels.path}}"))]
    check_expanded_mounts(declared, [volume(driver_options=options("nfs", "rw"))])
    with pytest.raises(Rejected, match="special characters"):
        check_expanded_mounts(declared, [volume(driver_options=options("nfs", "rw", device))])


def test_existing_volume_is_checked_by_actual_driver_and_options() -> None:
    def existing(driver: str, actual: Pairs = (), name: str = "v") -> Mount:
        return as_mount({"Name": name, "Driver": driver, "Options": dict(actual) or None})

    assert not find_node_access(existing("local"), volume(driver_options=MEMORY))
    assert not find_node_access(existing("local", (*MEMORY, ("SIZE", "1m"))), volume())
    assert not find_node_access(existing("local", BIND), volume(driver_options=BIND))
    assert find_node_access(existing("local", BIND), volume(driver_options=MEMORY))
    assert find_node_access(existing("plugin"), volume())
    assert find_node_access(existing("shared"), volume())
    own = to_engine_volume(volume(), MountSource("/srv/shared/volumes/shop_host"))
    assert is_storage_volume(existing("local", own.driver_options, own.source))
    assert not is_storage_volume(existing("local", BIND, own.source))
    assert find_node_access(existing("local", own.driver_options, own.source), volume(own.source))


def test_options_do_not_disguise_an_existing_volume() -> None:
    export = volume(driver_options=options("nfs", "rw"))
    assert has_other_storage(volume(), volume(driver_options=MEMORY))
    assert has_other_storage(export, volume(driver_options=options("nfs", "rw", ":/other")))
    assert not has_other_storage(export, volume(driver_options=options("nfs", "rw,soft")))
    assert not has_other_storage(export, volume())


def test_a_stored_volume_with_an_invalid_name_can_only_be_removed() -> None:
    world = World()
    world.deploy(spec("shop_web", mounts=(volume("shop_{{.Service.Labels.name}}"),)))
    host = node("n9")
    location = copy_on(host.id, "shop_web", 1)
    row = Volume(
        id=VolumeId("v"), name="shop_x/../bank_data", stack="shop", ledger=build_ledger(location)
    )
    world.transact(lambda tx: tx.create(host))
    world.transact(lambda tx: tx.create(row))
    for action in VolumeAction:
        assert "not a valid volume name" in rejection_reason(world.tables, row, action)
    assert world.as_user(remove_volume, remove_request(row.id)).nodes == ()
    assert world.tables.get(Volume, row.id) is None


@pytest.mark.parametrize(
    "expanded",
    [
        RunSpec(mounts=(replace(volume(), target="/v/.."),)),
        RunSpec(container=ContainerSpec(hostname="a\nb")),
        RunSpec(container=ContainerSpec(extra_hosts=("a\nb:10.0.0.1",))),
    ],
)
def test_targets_and_hosts_are_checked_again_after_templates(expanded: RunSpec) -> None:
    with pytest.raises(Rejected, match=r"invalid mount target|control characters"):
        check_expanded_run(expanded, expanded)


@pytest.mark.parametrize(("template", "hostname"), [('a{{"-b"}}', "a-b"), ('a{{"/ b"}}', "")])
def test_only_valid_hostname_is_published_in_dns(template: str, hostname: str) -> None:
    web = spec("shop_web", container=ContainerSpec(hostname=template))
    assert task_hostname(web, task(), node("n1"), "shop") == hostname


@pytest.mark.slow
@pytest.mark.parametrize("author", [DEPLOYER, ADMIN])
def test_a_pruned_service_is_recreated_as_confined_as_it_was(author: str) -> None:
    world = World()
    web, job = world.service("shop_web").spec, spec("shop_job", mounts=(volume(),))

    def deploy(author: str, *services: ServiceSpec) -> None:
        def write(tx: Transaction) -> None:
            act_for(tx, author)
            world.call(deploy_stack, tx, deployment("shop", *services))

        world.transact(write)

    deploy(author, web, job)
    # Repeat until the first revision has been pruned.
    for _ in range(REVISION_HISTORY_LIMIT):
        deploy(ADMIN, web)
        world.transact(lambda tx: remove_with_revisions(tx, "shop_job"))
        deploy(ADMIN, web, job)
        [revision] = world.tables.revisions_of(world.service("shop_job").id)
        assert revision.principal.is_admin is (author != DEPLOYER)


def remove_with_revisions(tx: Transaction, name: str) -> None:
    service = tx.named(Service, name)
    assert service is not None
    for revision in tuple(tx.revisions_of(service.id)):
        tx.remove(Revision, revision.id)
    tx.remove(Service, service.id)


def test_an_admins_definition_does_not_get_a_volume_with_other_access() -> None:
    plain, bound, memory = (volume(driver="local", driver_options=o) for o in ((), BIND, MEMORY))
    assert changes_access(plain, bound)
    assert changes_access(memory, volume(driver="plugin"))
    assert changes_access(bound, memory)
    assert not changes_access(bound, bound)
    assert not changes_access(bound, plain)
    assert not changes_access(plain, memory)
