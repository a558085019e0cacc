"""Tests that every service field has an option, and that option names are unique."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator

import msgspec
import pytest

from skep.domain.base import replace
from skep.domain.options.docker import service_from_docker, service_to_swarm_view
from skep.domain.options.option import Option, iter_admin_only
from skep.domain.options.service import DEFAULT_SPEC, SERVICE
from skep.domain.options.types import TEXT
from skep.domain.spec.container import ContainerSpec, Ulimit
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import (
    DisruptionBudget,
    HealthCheck,
    NetworkUse,
    Port,
    PortMode,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import FileReference, Mount, MountKind

# Fields that users do not set.
INTERNAL_FIELDS = {
    *("name", "task.engine", "task.run.image_digest", "task.run.health.unset"),
    "task.run.image_platforms",
    *("written_defaults", "fencing"),
    "task.run.ready.unset",
    "task.run.leader.unset",
    *(
        f"task.run.safe_to_stop.{name}"
        for name in ("retries", "start_interval_ns", "start_period_ns", "unset")
    ),
}


def fields(struct: msgspec.Struct, path: str = "") -> Iterator[str]:
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if isinstance(value, msgspec.Struct):
            yield from fields(value, f"{path}{name}.")
        else:
            yield f"{path}{name}"


def test_every_field_has_an_option() -> None:
    # The default spec has no budget, because a budget with default values differs from none.
    spec = replace(DEFAULT_SPEC, disruption_budget=DisruptionBudget())
    assert {option.field for option in SERVICE} == set(fields(spec)) - INTERNAL_FIELDS


def test_every_item_field_has_an_option() -> None:
    for option in SERVICE:
        item_type = option.type
        if item_type.kind is not None:
            assert {
                item_option.field.partition(".")[0] for item_option in item_type.options
            } == set(item_type.kind.__struct_fields__)


def test_options_are_admin_only_by_default() -> None:
    """This includes fields that have no option at all."""
    port = Port(target=80, published=8080, name="http")
    options = (Option("target", TEXT).allow_deployers(), Option("published", TEXT, "published"))
    assert list(iter_admin_only(port, options)) == [
        ("published", "the option 'published'"),
        ("name", "the option 'name'"),
    ]


def test_admin_only_options_also_apply_to_hooks() -> None:
    hooks = (Hook(command=("a",), user="root"), Hook(command=("a",), is_privileged=True))
    for kind in ("pre_start", "post_start", "pre_stop"):
        task = replace(DEFAULT_SPEC.task, run=replace(RunSpec(), **{kind: hooks}))
        restricted = dict(iter_admin_only(replace(DEFAULT_SPEC, task=task), SERVICE, DEFAULT_SPEC))
        assert restricted == {f"task.run.{kind}[1].is_privileged": "the option 'privileged'"}


@pytest.mark.parametrize("name", ["key", "docker", "engine"])
def test_names_are_unique(name: str) -> None:
    names = Counter(getattr(option, name) for option in SERVICE)
    del names[""]
    assert set(names.values()) == {1}


def test_flags_are_unique() -> None:
    flags = [option.flag.name for option in SERVICE if option.flag]
    assert len(flags) == len(set(flags))


FULL = ServiceSpec(
    name="web",
    labels=(("a", "b"),),
    mode=ServiceMode.REPLICATED_JOB,
    replicas=4,
    max_concurrent=2,
    ports=(Port(target=80, published=8080, mode=PortMode.HOST, name="http"),),
    task=TaskSpec(
        engine="docker",
        run=RunSpec(
            image="web:1",
            args=("serve",),
            env=(("A", "1=2"), ("B", "")),
            stop_signal="SIGINT",
            health=HealthCheck(test=("CMD", "probe"), retries=5),
            mounts=(
                Mount(kind=MountKind.VOLUME, source="v", target="/v", driver="nfs"),
                Mount(kind=MountKind.BIND, source="/b", target="/b", is_read_only=True),
                Mount(kind=MountKind.TMPFS, target="/t", size_bytes=5, mode=0o700),
            ),
            secrets=(FileReference(name="key", id="1", target="k", uid="5"),),
            container=ContainerSpec(
                hostname="h",
                dns=("1.1.1.1",),
                extra_hosts=("db:::1",),
                init=False,
                cap_add=("CHOWN",),
                ulimits=(Ulimit(name="core", soft=0, hard=1),),
                log_driver="syslog",
                log_options=(("tag", "x"),),
            ),
        ),
        restart=RestartPolicy(condition=RestartCondition.ON_FAILURE, max_attempts=3),
        networks=(NetworkUse(network="front", aliases=("www",)),),
    ),
)


@pytest.mark.parametrize("spec", [FULL, ServiceSpec(name="a", task=TaskSpec(run=RunSpec()))])
def test_service_round_trips_through_docker_format(spec: ServiceSpec) -> None:
    data = json.loads(json.dumps(service_to_swarm_view(spec)))
    parsed = service_from_docker(data)
    assert service_to_swarm_view(parsed) == service_to_swarm_view(spec)
    if spec is FULL:
        assert parsed == spec
