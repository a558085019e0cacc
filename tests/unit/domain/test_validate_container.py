"""Tests for validation of container specs. Every error names the path of one field."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.checks.container import file_target
from skep.domain.checks.service import check_service
from skep.domain.spec.container import BlockLimit, ContainerSpec, Device, DeviceRequest, Ulimit
from skep.domain.spec.service import (
    EndpointMode,
    HealthCheck,
    NetworkUse,
    Port,
    Resources,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import FileReference, Mount, MountKind
from skep.errors import Rejected

PLAIN = ServiceSpec(
    name="a", task=TaskSpec(run=RunSpec(image="nginx:1", stop_signal=""), engine="docker")
)


def run(**changes: Any) -> ServiceSpec:
    return replace(PLAIN, task=replace(PLAIN.task, run=replace(PLAIN.task.run, **changes)))


def container(limits: Resources | None = None, **settings: Any) -> ServiceSpec:
    spec = run(container=ContainerSpec(**settings))
    return replace(spec, task=replace(spec.task, limits=limits or Resources()))


def mount(kind: MountKind = MountKind.VOLUME, **changes: Any) -> ServiceSpec:
    source = {"source": "/a"} if kind is MountKind.BIND else {}
    return run(mounts=(Mount(kind=kind, **{"target": "/c", **source, **changes}),))


def process(**changes: Any) -> ServiceSpec:
    task = TaskSpec(run=RunSpec(command=("x",), **changes))
    return ServiceSpec(name="a", task=task)


MEMORY = Resources(memory_bytes=2**30)
ACCEPTED = [
    PLAIN,
    run(command=("",), args=("a",)),
    run(health=HealthCheck()),
    run(health=HealthCheck(test=("NONE", "a"))),
    run(image="registry.example.com:5000/team/app:1@sha256:" + "0" * 64),
    container(network_mode="host"),
    container(MEMORY, memory_swap_bytes=2**30),
    container(memory_swap_bytes=-1),
    container(ulimits=(Ulimit(name="nofile", soft=-1, hard=-1),)),
    container(ulimits=(Ulimit(name="nofile", soft=5, hard=-1),)),
    container(sysctls=(("net.core.somaxconn", "5"), ("fs.mqueue.x", "1"), ("kernel.sem", "1 2"))),
    container(runtime="runsc", sysctls=(("kernel.panic", "1"),)),
    container(cap_add=("net_admin", "CAP_SYS_TIME", "ALL")),
    container(extra_hosts=("a:1.2.3.4", "a:::1", "b:host-gateway", "c:{{.Node.Address}}")),
    mount(source="v-{{.Task.Slot}}"),
    run(
        mounts=(Mount(kind=MountKind.BIND, source="/a", target="/c/d"),),
        configs=(FileReference(name="x", target="/c/e"),),
        secrets=(FileReference(name="x"),),
    ),
]

C = "spec.task.run.container"
M = "spec.task.run.mounts[0]"
REJECTED: list[tuple[ServiceSpec, str, str]] = [
    (run(image=""), "spec.task.run.image", "an image is required"),
    (run(image="Nginx"), "spec.task.run.image", "is not a valid image name"),
    (run(command=("", "a")), "spec.task.run.command", "executable name must not be empty"),
    (run(args=("",)), "spec.task.run.command", "executable name must not be empty"),
    (run(health=HealthCheck(test=("",))), "spec.task.run.health.test", "must start with"),
    (process(health=HealthCheck()), "spec.task.run.health.test", "must start with"),
    (
        process(container=ContainerSpec(init=False)),
        f"{C}.init",
        "requires a container; use the 'docker' engine",
    ),
    (
        process(mounts=(Mount(kind=MountKind.TMPFS, target="/c"),)),
        M,
        "requires a container",
    ),
    (process(mounts=(Mount(kind=MountKind.VOLUME, target="/c"),)), M, "only named volumes"),
    (process(configs=(FileReference(name="a"),)), "spec.task.run.configs", "requires a container"),
    (process(secrets=(FileReference(name="a"),)), "spec.task.run.secrets", "requires a container"),
    (container(network_mode="weave"), f"{C}.network_mode", "'host' or 'none' or 'bridge'"),
    (
        replace(
            container(network_mode="none"),
            task=replace(
                container(network_mode="none").task, networks=(NetworkUse(network="front"),)
            ),
        ),
        "spec.task.networks",
        "uses no network and cannot be combined with cluster",
    ),
    (
        replace(container(network_mode="bridge"), ports=(Port(target=80),)),
        f"{C}.network_mode",
        "cannot be combined with published ports",
    ),
    (
        container(network_mode="host", sysctls=(("net.core.somaxconn", "5"),)),
        f"{C}.sysctls",
        "'net.' sysctls are not allowed",
    ),
    (container(hostname="a b"), f"{C}.hostname", "is not a valid hostname"),
    (container(hostname="a" * 65), f"{C}.hostname", "at most 64"),
    (container(hostname="{{.Task.Slt}}"), f"{C}.hostname", "unknown template"),
    (container(hostname="a", uts="host"), f"{C}.hostname", "cannot set a hostname"),
    (container(labels=(("a", "b\0"),)), f"{C}.labels", "NUL"),
    (container(dns=("x",)), f"{C}.dns[0]", "not an IP address"),
    (container(dns_search=("a b",)), f"{C}.dns_search[0]", "contain no spaces"),
    (container(extra_hosts=("a",)), f"{C}.extra_hosts[0]", "invalid host entry"),
    (
        container(mac_address="x", network_mode="bridge"),
        f"{C}.mac_address",
        "not a valid MAC address",
    ),
    (container(mac_address="02:42:ac:11:65:43"), f"{C}.mac_address", "cannot set a MAC address"),
    (container(cap_add=("CHOWN", "CHOWN")), f"{C}.cap_add", "duplicate"),
    (container(cap_drop=("X",)), f"{C}.cap_drop[0]", "unknown capability 'X'"),
    (container(group_add=("",)), f"{C}.group_add[0]", "must not be empty"),
    (
        container(sysctls=(("kernel.panic", "1"),)),
        f"{C}.sysctls.kernel.panic",
        "set it on the node",
    ),
    (
        container(sysctls=(("net.a", ""),)),
        f"{C}.sysctls.net.a",
        "must have a valid name and a value",
    ),
    (container(ulimits=(Ulimit(name="x", soft=1, hard=1),)), f"{C}.ulimits[0]", "unknown ulimit"),
    (
        container(ulimits=(Ulimit(name="core", soft=2, hard=1),)),
        f"{C}.ulimits[0]",
        "soft limit 2 exceeds hard limit 1",
    ),
    (
        container(ulimits=(Ulimit(name="core", soft=-1, hard=1),)),
        f"{C}.ulimits[0]",
        "soft limit -1 exceeds",
    ),
    (container(ulimits=(Ulimit(name="core", soft=1, hard=1),) * 2), f"{C}.ulimits", "duplicate"),
    (container(devices=(Device(source="a"),)), f"{C}.devices[0].source", "must start with /"),
    *[
        (
            container(devices=(Device(source="/dev/a", permissions=permissions),)),
            f"{C}.devices[0].permissions",
            "a combination of r, w and m",
        )
        for permissions in ("rr", "")
    ],
    (
        container(device_requests=(DeviceRequest(count=1),)),
        f"{C}.device_requests[0]",
        "such as gpu",
    ),
    (
        container(
            device_requests=(DeviceRequest(count=1, device_ids=("0",), capabilities=("gpu",)),)
        ),
        f"{C}.device_requests[0]",
        "mutually exclusive",
    ),
    (
        container(device_cgroup_rules=("x",)),
        f"{C}.device_cgroup_rules[0]",
        "is not a valid device cgroup rule",
    ),
    (container(shm_bytes=0), f"{C}.shm_bytes", "not between"),
    (container(memory_swap_bytes=5), f"{C}.memory_swap_bytes", "requires a memory limit"),
    (container(MEMORY, memory_swap_bytes=5), f"{C}.memory_swap_bytes", "is below the memory limit"),
    (
        container(Resources(cpu_nano=10**9), cpu_quota=5000),
        f"{C}.cpu_quota",
        "cannot be combined with a CPU limit",
    ),
    (container(cpuset="x"), f"{C}.cpuset", "is not a valid CPU list"),
    (container(ipc="container:x"), f"{C}.ipc", "or 'service:NAME'"),
    (
        container(block_limits=(BlockLimit(kind="x", path="/a", rate=1),)),
        f"{C}.block_limits[0]",
        "unknown block device limit",
    ),
    (
        container(block_limits=(BlockLimit(kind="weight_device", path="/a", rate=5),)),
        f"{C}.block_limits[0]",
        "not between 10 and 1000",
    ),
    (container(dns=("1.1.1.1",) * 257), f"{C}.dns", "the limit is 256"),
    (run(mounts=(Mount(kind=MountKind.TMPFS, target="/c"),) * 129), "spec.task.run.mounts", "128"),
    (mount(target="c"), f"{M}.target", "must start with /"),
    (mount(target="/a/.."), f"{M}.target", "over the container's root"),
    (
        run(mounts=tuple(Mount(kind=MountKind.TMPFS, target=at) for at in ("/c", "/a/../c/"))),
        "spec.task.run.mounts[1].target",
        "duplicate mount point /c",
    ),
    (mount(source="a b"), M, "is not a valid volume name"),
    (mount(source="{{.Task.Slt}}"), M, "unknown template"),
    (mount(MountKind.BIND, source="a"), M, "must be an absolute path on the node"),
    (mount(MountKind.TMPFS, source="a"), M, "a tmpfs mount must not have a source"),
    (mount(MountKind.TMPFS, size_bytes=0), f"{M}.size_bytes", "0 is not between 1"),
    (mount(MountKind.TMPFS, mode=0o10000), f"{M}.mode", "must be at most 7777"),
    (mount(MountKind.TMPFS, subpath="a"), M, "does not apply to mounts of type 'tmpfs'"),
    (mount(MountKind.BIND, driver="x"), M, "does not apply to mounts of type 'bind'"),
    (mount(MountKind.BIND, propagation="x"), f"{M}.propagation", "is not one of"),
    (mount(propagation="shared"), M, "does not apply to mounts of type 'volume'"),
    (mount(size_bytes=1), M, "does not apply to mounts of type 'volume'"),
    (mount(subpath="a"), M, "anonymous volumes start empty"),
    (mount(source="a", subpath="/a"), f"{M}.subpath", "must be a relative path without '..'"),
    (run(configs=(FileReference(name=""),)), "spec.task.run.configs[0]", "required"),
    *[
        (run(configs=(FileReference(name="a", uid=uid),)), "spec.task.run.configs[0].uid", "number")
        for uid in ("me", "")
    ],
    (
        run(configs=(FileReference(name="a", mode=0o10000),)),
        "spec.task.run.configs[0].mode",
        "7777",
    ),
    (
        run(configs=(FileReference(name="a", target="../a"),)),
        "spec.task.run.configs[0].target",
        "not a valid file path",
    ),
    (
        run(secrets=(FileReference(name="a"), FileReference(name="b", target="/run/secrets/a"))),
        "spec.task.run.secrets[1].target",
        "duplicate mount point /run/secrets/a",
    ),
    (
        run(
            mounts=(Mount(kind=MountKind.TMPFS, target="/a"),),
            configs=(FileReference(name="a"),),
        ),
        "spec.task.run.configs[0].target",
        "duplicate mount point /a",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("spec", ACCEPTED)
def test_valid_spec_is_accepted(spec: ServiceSpec) -> None:
    check_service(spec)
    check_service(replace(spec, endpoint_mode=EndpointMode.DNSRR))


@pytest.mark.parametrize(("spec", "field", "text"), REJECTED)
def test_invalid_spec_is_rejected_with_field_path(spec: ServiceSpec, field: str, text: str) -> None:
    with pytest.raises(Rejected) as caught:
        check_service(spec)
    assert caught.value.field.startswith(field), caught.value
    assert text in str(caught.value)


@pytest.mark.parametrize(
    ("target", "is_secret", "expected"),
    [
        ("", True, "/run/secrets/n"),
        ("", False, "/n"),
        ("sub/x", True, "/run/secrets/sub/x"),
        ("/etc/x", True, "/etc/x"),
        ("etc/x", False, "/etc/x"),
    ],
)
def test_file_target_resolves_default_paths(target: str, is_secret: bool, expected: str) -> None:
    assert file_target(FileReference(name="n", target=target), is_secret=is_secret) == expected
