"""Specs of a database with each kind of storage."""

from __future__ import annotations

import enum

from skep.domain.base import SECOND_NS, replace
from skep.domain.options.option import with_value
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import SHARED, Mount, MountKind
from tests.sim.cluster.volumes import DATA, IMAGE_WITH_VOLUME, NETWORK_MOUNT

STOP_GRACE_S = 2


class Kind(enum.Enum):
    """Where a database keeps its data."""

    LOCAL = "local volume"
    ANONYMOUS = "anonymous volume"
    IMAGE = "image `VOLUME`"
    BIND = "bind mount"
    SHARED = "shared volume"
    NETWORK = "bind mount on NFS"
    NONE = "no storage, `stop-first`"


class Role(enum.Enum):
    """Whether a database shares its network namespace with a stateless partner."""

    ALONE = "alone"
    DEPENDENT = "dependent"
    OWNER = "owner"


def join(spec: ServiceSpec, owner: str) -> ServiceSpec:
    """Return a spec that joins the network namespace of another service."""
    return with_value(spec, "task.run.container.network_mode", f"service:{owner}")


def add_partner(spec: ServiceSpec, name: str, role: Role) -> tuple[ServiceSpec, ...]:
    """Return a database in a role, followed by its partner if it has one."""
    partner = make_database(name, Kind.NONE, "")
    policy = replace(partner.update, order=None)
    partner = replace(partner, replicas=spec.replicas, update=policy, rollback=policy)
    if role is Role.DEPENDENT:
        return join(spec, name), partner
    return (spec, join(partner, spec.name)) if role is Role.OWNER else (spec,)


def make_database(name: str, kind: Kind, data: str) -> ServiceSpec:
    """Return a single-replica spec with default policies and a volume or directory named `data`.

    It has a health check, so only its storage prevents start-first updates.
    """
    mounts = {
        Kind.LOCAL: Mount(kind=MountKind.VOLUME, target=DATA, source=data),
        Kind.ANONYMOUS: Mount(kind=MountKind.VOLUME, target=DATA),
        Kind.BIND: Mount(kind=MountKind.BIND, target=DATA, source=f"/srv/{data}"),
        Kind.SHARED: Mount(kind=MountKind.VOLUME, target=DATA, source=data, driver=SHARED),
        Kind.NETWORK: Mount(kind=MountKind.BIND, target=DATA, source=f"{NETWORK_MOUNT}/{data}"),
    }
    run = RunSpec(
        image=IMAGE_WITH_VOLUME if kind is Kind.IMAGE else "app:1",
        mounts=(mounts[kind],) if kind in mounts else (),
        health=HealthCheck(test=("CMD", "true"), interval_ns=5 * SECOND_NS, timeout_ns=SECOND_NS),
        stop_grace_ns=STOP_GRACE_S * SECOND_NS,
    )
    policy = UpdatePolicy(
        order=UpdateOrder.STOP_FIRST if kind is Kind.NONE else None,
        monitor_ns=SECOND_NS,
        healthy_deadline_ns=12 * SECOND_NS,
    )
    task = TaskSpec(run=run, engine=DOCKER, restart=RestartPolicy(delay_ns=0))
    return ServiceSpec(name=name, task=task, update=policy, rollback=policy)


def make_reader(name: str, writer: ServiceSpec) -> ServiceSpec:
    """Return a service with two replicas that mounts the writer's storage read-only."""
    spec = make_database(name, Kind.LOCAL, "")
    mounts = tuple(replace(mount, is_read_only=True) for mount in writer.task.run.mounts)
    run = replace(spec.task.run, mounts=mounts)
    return replace(spec, replicas=2, task=replace(spec.task, run=run))
