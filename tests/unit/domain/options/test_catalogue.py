"""Every field of a service has a row, and no name stands for two things."""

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

# What users don't say.
APART = {
    *("name", "task.engine", "task.run.image_digest", "task.run.health.unset"),
    *("written_defaults", "fencing"),
}


def fields(of: msgspec.Struct, path: str = "") -> Iterator[str]:
    for name in of.__struct_fields__:
        value = getattr(of, name)
        if isinstance(value, msgspec.Struct):
            yield from fields(value, f"{path}{name}.")
        else:
            yield f"{path}{name}"


def test_every_field_has_a_row() -> None:
    assert {option.field for option in SERVICE} == set(fields(DEFAULT_SPEC)) - APART


def test_every_field_of_an_item_has_a_row() -> None:
    for option in SERVICE:
        of = option.type
        if of.kind is not None:
            assert {each.field for each in of.options} == set(of.kind.__struct_fields__)


def test_what_says_nothing_is_for_admins() -> None:
    """Also a field that has no row at all."""
    port = Port(target=80, published=8080, name="http")
    rows = (Option("target", TEXT).allow_deployers(), Option("published", TEXT, "published"))
    assert list(iter_admin_only(port, rows)) == [
        ("published", "the option 'published'"),
        ("name", "the option 'name'"),
    ]


def test_what_a_deployer_may_not_do_a_hook_may_not_do_either() -> None:
    hooks = (Hook(command=("a",), user="root"), Hook(command=("a",), is_privileged=True))
    for kind in ("pre_start", "post_start", "pre_stop"):
        task = replace(DEFAULT_SPEC.task, run=replace(RunSpec(), **{kind: hooks}))
        found = dict(iter_admin_only(replace(DEFAULT_SPEC, task=task), SERVICE, DEFAULT_SPEC))
        assert found == {f"task.run.{kind}[1].is_privileged": "the option 'privileged'"}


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
def test_docker_s_form_of_a_service_means_the_same(spec: ServiceSpec) -> None:
    found = json.loads(json.dumps(service_to_swarm_view(spec)))
    again = service_from_docker(found)
    assert service_to_swarm_view(again) == service_to_swarm_view(spec)
    if spec is FULL:
        assert again == spec
