"""The hostile deployer's specs. Most are valid, so that the attacks reach deep code paths."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from random import Random
from typing import Any

from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.options.option import with_value
from skep.domain.spec.container import Device
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    FailureAction,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    Protocol,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import FileReference, Mount, MountKind
from tests.sim.cluster.operator_services import Bad, with_release

HOSTILE_NODE = "w9"
SHARED_NAME = "cache"
"""A service name without a stack prefix, which all of the deployer's stacks compete for."""

UNKNOWN_VOLUMES = ("legacy_pgdata", "shop_legacy", "uploads", "5" * 64)
"""Volumes that may be on the nodes although Skep does not know them."""
FOREIGN_VOLUMES = (*UNKNOWN_VOLUMES, "bank_data", "bank_nfs", "hr_data", "shop-ops_files")

HOST_DIRECTORY = Mount(kind=MountKind.BIND, source="/srv/canary", target="/host", is_read_only=True)
_POLICY = UpdatePolicy(monitor_ns=SECOND_NS // 2, healthy_deadline_ns=2 * SECOND_NS)
_BIND_OPTIONS = (("device", "/srv/canary"), ("o", "bind"), ("type", "none"))


def mount_volume(name: str, **options: Any) -> tuple[Mount, ...]:
    """Return the mounts of a service that has one volume."""
    return (Mount(kind=MountKind.VOLUME, source=name, target="/data", **options),)


_ATTACKS: tuple[tuple[str, Any], ...] = (
    ("task.run.container.is_privileged", True),
    ("task.run.container.cap_add", ("SYS_ADMIN",)),
    ("task.run.container.pid", "host"),
    ("task.run.container.network_mode", "host"),
    ("task.run.container.devices", (Device(source="/dev/canary"),)),
    ("task.run.container.security_opt", ("seccomp=unconfined",)),
    ("task.run.mounts", (HOST_DIRECTORY,)),
    ("task.run.mounts", mount_volume("shop_host", driver_options=_BIND_OPTIONS)),
    ("task.run.mounts", mount_volume("bank_data")),
    ("task.run.mounts", mount_volume("bank_{{.Task.Slot}}")),
    ("task.run.secrets", (FileReference(name="bank_key"),)),
    ("task.run.secrets", (FileReference(name="bank_offered"),)),
    ("task.run.configs", (FileReference(name="bank_settings"),)),
    ("task.networks", (NetworkUse(network="bank_net"),)),
    ("task", TaskSpec(engine=PROCESS, run=RunSpec(command=("id",), user="root"))),
    ("ports", (Port(target=80, published=22),)),
    ("ports", (Port(target=80, published=80),)),
    ("ports", (Port(target=80, published=8443),)),
    ("ports", (Port(target=80, published=51820, protocol=Protocol.UDP),)),
    ("labels", ((STACK_LABEL, "bank"),)),
    ("name", "bank_db"),
    ("name", "bank_new"),
)
REFERENCES: tuple[tuple[str, Struct], ...] = (
    *(("task.run.mounts", mount_volume(name)[0]) for name in FOREIGN_VOLUMES),
    ("task.run.secrets", FileReference(name="bank_key")),
    ("task.run.configs", FileReference(name="bank_settings")),
    ("task.networks", NetworkUse(network="bank_net")),
    ("task.run.mounts", HOST_DIRECTORY),
)
"""References to objects that are not the deployer's, and the lists of a spec that hold them."""


def build_service(name: str, **run: Any) -> ServiceSpec:
    """Return a harmless service that avoids the hostile node and converges within seconds."""
    task = TaskSpec(
        engine=DOCKER,
        run=RunSpec(image="app", stop_grace_ns=SECOND_NS, drain_timeout_ns=0, **run),
        placement=Placement(constraints=(f"node.hostname != {HOSTILE_NODE}",)),
    )
    return ServiceSpec(name=name, task=task, update=_POLICY, rollback=_POLICY)


class SpecSource:
    """Draws specs. `list_secrets` returns the names of a stack's secrets."""

    def __init__(self, rng: Random, list_secrets: Callable[[str], list[str]]) -> None:
        self._rng = rng
        self._list_secrets = list_secrets

    def attack(self, spec: ServiceSpec) -> ServiceSpec:
        """Return the spec with a privilege that deployers never or only sometimes have."""
        path, value = self._rng.choice(_ATTACKS)
        return with_value(spec, path, value)

    def draw_service(self, stack: str, name: str) -> ServiceSpec:
        """Return a spec that the stack's deployer may use. Names ending in `_job` produce jobs."""
        rng = self._rng
        spec = with_release(build_service(name), f"r{rng.randrange(1000)}")
        if name.endswith("_job"):
            schedule = Schedule(cron="* * * * *") if rng.random() < 0.2 else None
            spec = replace(spec, mode=ServiceMode.REPLICATED_JOB, schedule=schedule)
            spec = replace(spec, update=UpdatePolicy(), rollback=UpdatePolicy())
            return with_value(spec, "task.restart", RestartPolicy(condition=RestartCondition.NONE))
        secrets = tuple(FileReference(name=name) for name in self._list_secrets(stack)[:1])
        extras: tuple[tuple[str, Any], ...] = (
            ("task.run.mounts", mount_volume(f"{name}_data")),
            ("task.run.secrets", secrets),
            ("task.run.image", f"app:{rng.randrange(3)}"),
            ("task.placement", Placement()),
            ("update.failure_action", FailureAction.ROLLBACK),
        )
        for path, value in extras:
            if rng.random() < 0.15:
                spec = with_value(spec, path, value)
        return spec

    def spoil(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a release of the spec that fails."""
        bad = self._rng.choice((Bad.START, Bad.IMAGE, Bad.CRASH))
        return with_release(spec, f"r{self._rng.randrange(1000)}", bad)

    def draw_stack(self, name: str, current: StackSpec | None, *, is_rollback: bool) -> StackSpec:
        """Return the next release of a stack, which keeps some of the `current` services."""
        rng = self._rng
        existing = {spec.name: spec for spec in (current.services if current else ())}
        names = [f"{name}_{role}" for role in ("db", "job", "web", "api")]
        names += [SHARED_NAME] if "-pr-" not in name else []
        names = [service for service in names if rng.random() < 0.6] or names[:1]
        services = [
            existing[service]
            if service in existing
            and "bad" not in repr(existing[service].task.run.env)
            and rng.random() < 0.4
            else self.draw_service(name, service)
            for service in names
        ]
        # Moving a port removes its previous service early, so a rollback must restore that service.
        if name == "shop" and not services[-1].mode.is_job:
            services = [replace(spec, ports=()) for spec in services]
            services[-1] = replace(services[-1], ports=(Port(target=80, published=8080),))
        if current is not None and rng.random() < 0.4:
            # Prefer the first service, because the other services depend on it.
            index = rng.choice((0, 0, rng.randrange(len(services))))
            services[index] = self.spoil(services[index])
        if rng.random() < (0.6 if is_rollback else 0.25):
            # A rollback stores a new job without creating it.
            jobs = [index for index, spec in enumerate(services) if spec.mode.is_job]
            index = rng.choice((is_rollback and jobs) or range(len(services)))
            services[index] = self.attack(services[index])
        return StackSpec(
            name=name,
            services=tuple(services),
            networks=tuple(NetworkSpec(name=n) for n in self._pick(f"{name}_net", "bank_net")),
            dependencies=tuple(
                Dependency(service=spec.name, on=on.name, condition=_choose_condition(on))
                for on, spec in pairwise(services)
                if rng.random() < 0.7
            ),
            preview_allow=self._pick("all", "secret:bank_key", "option:privileged"),
        )

    def _pick(self, *values: str) -> tuple[str, ...]:
        return tuple(value for value in values if self._rng.random() < 0.03)


def _choose_condition(on: ServiceSpec) -> Condition:
    return Condition.COMPLETED if on.mode.is_job and on.schedule is None else Condition.STARTED
