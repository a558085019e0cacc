"""Tests for translating requests for Podman and rejecting settings that it does not support."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import TaskId
from skep.domain.spec.container import ContainerSpec, DeviceRequest
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected, Retryable
from skep.worker.engine.docker.core.capabilities import traits_of
from skep.worker.engine.docker.core.description import notes_of, why_unfit
from skep.worker.engine.docker.core.errors import ApiError, holder_of_name, refusal
from skep.worker.engine.docker.core.podman import translated, volumes_of
from skep.worker.engine.docker.core.records import RECORD_FORMAT, ContainerRecord
from skep.worker.engine.docker.core.unsupported import refuse_unsupported

VERSION = {
    "Components": [{"Name": "Podman Engine", "Version": "5.8.6"}, {"Name": "Conmon"}],
    "Version": "5.8.6",
    "ApiVersion": "1.44",
    "Arch": "amd64",
}
DOCKER = {"Components": [{"Name": "Engine"}], "Version": "28.5.2", "ApiVersion": "1.51"}
RECORD = ContainerRecord(
    format=RECORD_FORMAT,
    task_id=TaskId("t1"),
    name="web.1.t1",
    namespace="/run/skep/n1/netns/t1",
    cgroup_parent="/skep/n1/containers",
)


def host(**settings: Any) -> dict[str, Any]:
    """Return the HostConfig with these settings, translated for Podman."""
    body = {"Image": "web:1", "HostConfig": {"Binds": [], "Mounts": [], **settings}}
    before = repr(body)
    result = translated(body, RECORD)
    assert repr(body) == before
    assert result["Image"] == "web:1"
    host_config: dict[str, Any] = result["HostConfig"]
    return host_config


def test_engine_is_identified_by_version_response() -> None:
    podman, docker = traits_of(VERSION), traits_of(DOCKER)
    assert (podman.architecture, podman.built_under) == ("amd64", "localhost")
    assert not podman.asks_registries
    assert docker.asks_registries
    body: dict[str, Any] = {"HostConfig": {"Runtime": "skep"}}
    assert docker.translated(body, RECORD) == body
    assert docker.volumes_of(body) == []
    assert traits_of({}).translated(body, RECORD) == body


def test_container_joins_network_namespace_without_custom_runtime() -> None:
    assert host(Runtime="skep", NetworkMode="none", PidsLimit=7) == {
        "Binds": [],
        "Mounts": [],
        "NetworkMode": "ns:/run/skep/n1/netns/t1",
        "CgroupParent": "/skep/n1/containers",
        "PidsLimit": 7,
    }
    assert host(NetworkMode="host")["NetworkMode"] == "host"


def test_unlimited_pids_and_swap_are_translated() -> None:
    assert host()["PidsLimit"] == 0
    assert host(MemorySwap=-1)["MemorySwap"] > 1 << 50
    assert host(MemorySwap=5)["MemorySwap"] == 5


def test_tmpfs_is_world_writable_by_default() -> None:
    mounts = [
        {"Type": "tmpfs", "Target": "/a", "TmpfsOptions": {"SizeBytes": 5}},
        {"Type": "tmpfs", "Target": "/b", "TmpfsOptions": {"Mode": 0o700}},
        {"Type": "tmpfs", "Target": "/c"},
    ]
    options = [mount.get("TmpfsOptions") for mount in host(Mounts=mounts)["Mounts"]]
    assert options == [{"SizeBytes": 5, "Mode": 0o1777}, {"Mode": 0o700}, None]


def test_volumes_are_created_with_their_options() -> None:
    nfs = {"type": "nfs", "device": ":/data", "o": "addr=10.0.0.1"}
    options = {"Labels": {"a": "b"}, "DriverConfig": {"Name": "local", "Options": nfs}}
    mounts = [
        {"Type": "volume", "Target": "/a", "Source": "plain"},
        {"Type": "volume", "Target": "/b"},
        {"Type": "volume", "Target": "/c", "Source": "far", "VolumeOptions": options},
        {"Type": "volume", "Target": "/d", "Source": "empty", "VolumeOptions": {"NoCopy": True}},
        {
            "Type": "volume",
            "Target": "/e",
            "Source": "both",
            "ReadOnly": True,
            "VolumeOptions": {"NoCopy": True, "Labels": {"a": "b"}},
        },
    ]
    assert volumes_of({"HostConfig": {"Mounts": mounts}}) == [
        {"Name": "far", "Labels": {"a": "b"}, "Driver": "local", "DriverOpts": nfs},
        {"Name": "both", "Labels": {"a": "b"}},
    ]
    host_config = host(Mounts=mounts, Binds=["/x:/x:rw"])
    assert host_config["Binds"] == ["/x:/x:rw", "empty:/d:nocopy", "both:/e:ro,nocopy"]
    assert host_config["Mounts"] == mounts[:3]


ANONYMOUS = Mount(kind=MountKind.VOLUME, target="/v", driver_options=(("type", "nfs"),))
SUBPATH = Mount(kind=MountKind.VOLUME, target="/v", source="v", subpath="s")


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (RunSpec(container=ContainerSpec(runtime="runsc")), "`runtime`: set it for all"),
        (RunSpec(container=ContainerSpec(domainname="a.b")), "`domainname`"),
        (RunSpec(container=ContainerSpec(mac_address="02:42:ac:11:00:02")), "`mac_address`"),
        (RunSpec(container=ContainerSpec(device_requests=(DeviceRequest(),))), "`gpus`: use CDI"),
        (
            RunSpec(container=ContainerSpec(security_opt=("seccomp={}",))),
            "an inline profile in `security",
        ),
        (RunSpec(mounts=(ANONYMOUS,)), "`driver_opts` on an anonymous volume"),
        (RunSpec(mounts=(SUBPATH,)), "`subpath` on a volume"),
    ],
)
def test_settings_that_podman_would_ignore_are_rejected(run: RunSpec, expected: str) -> None:
    refuse_unsupported(run, traits_of(DOCKER).unsupported)
    with pytest.raises(
        Rejected, match=f"^this node uses Podman, which does not support {expected}"
    ):
        refuse_unsupported(run, traits_of(VERSION).unsupported)


def test_settings_that_podman_supports_are_accepted() -> None:
    container = ContainerSpec(security_opt=("seccomp=unconfined",), annotations=(("a", "b"),))
    refuse_unsupported(RunSpec(container=container), traits_of(VERSION).unsupported)
    refuse_unsupported(
        RunSpec(mounts=(SUBPATH,)), traits_of({**VERSION, "Version": "6.0.1"}).unsupported
    )


RUNC = "runc: runc create failed: unable to start container process: error during container init: "


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            RUNC
            + 'exec: "/x": stat /x: no such file or directory: OCI runtime attempted to invoke '
            "a command that was not found",
            'executable "/x" not found in the image (exit code 127)',
        ),
        (
            "runc: runc create failed: unable to create new parent process: namespace path: lstat "
            "/run/netns/t1: no such file or directory: OCI runtime attempted to invoke a command "
            "that was not found",
            "the container's network namespace no longer exists",
        ),
        (
            "container create: cannot find specified network namespace path: faccessat "
            "/run/netns/t1: no such file or directory",
            "the container's network namespace no longer exists",
        ),
        (
            "volume v2 uses volume plugin nodrv but it could not be retrieved: no volume plugin "
            "with name nodrv available: required plugin missing",
            "volume driver nodrv not found on this node",
        ),
        (
            "container create: stat /dev/nosuch: no such file or directory",
            "device /dev/nosuch not found on this node",
        ),
        (
            "setting up CDI devices: unresolvable CDI devices nvidia.com/gpu=all",
            "CDI device nvidia.com/gpu=all not found on this node",
        ),
        (
            "container create: running container create option: invalid log driver: invalid "
            "argument",
            "this node uses Podman, which does not support the service's log driver",
        ),
    ],
)
def test_podman_errors_are_translated(message: str, expected: str) -> None:
    error = refusal(ApiError(500, message), "failed to create container")
    assert (type(error), str(error)) == (Rejected, expected)


def test_name_conflict_is_recognized_by_message() -> None:
    conflict = (
        'the container name "web.1.t1" is already in use by 0ade2398d85d. You have to remove that'
    )
    error = ApiError(500, f"container create: creating container storage: {conflict}")
    assert holder_of_name(error) == "0ade2398d85d"
    docker = (
        'Conflict. The container name "/web.1.t1" is already in use by container "0ade2398d85d"'
    )
    assert holder_of_name(ApiError(409, docker)) == "0ade2398d85d"
    assert holder_of_name(ApiError(500, "listen tcp :80: bind: address in use")) is None
    locked = refusal(ApiError(500, "database is locked"), "failed to create container")
    assert type(locked) is Retryable


def test_podman_node_attributes() -> None:
    info = {
        "CgroupVersion": "2",
        "CgroupDriver": "cgroupfs",
        "Driver": "overlay",
        "DefaultRuntime": "runc",
        "Rootless": False,
        "Name": "w1",
        "DockerRootDir": "/var/lib/containers/storage",
    }
    assert notes_of(info, VERSION) == (
        ("docker", "Podman 5.8.6, API 1.44"),
        ("docker.cgroup", "v2, cgroupfs"),
        ("docker.id", "w1:/var/lib/containers/storage"),
        ("docker.restart", "containers keep running while Podman's service is down"),
        ("docker.runtime", "runc: Podman does not need Skep's runtime"),
        ("docker.storage", "overlay"),
    )
    assert why_unfit(info) == ""
    assert "use rootful Podman" in why_unfit({**info, "Rootless": True})


@pytest.mark.parametrize(
    "settings",
    [
        {"Mounts": [{"Type": "volume", "Target": "/a,b"}]},
        {"Mounts": [{"Type": "bind", "Source": "/file", "Target": "/a\nb"}]},
        {"Mounts": [{"Source": "v", "Target": "/a", "VolumeOptions": {"Subpath": "a,b"}}]},
        {"Mounts": [{"Source": "v", "Target": "/a:b", "VolumeOptions": {"NoCopy": True}}]},
        {"Tmpfs": {"/a:b": "exec"}},
    ],
)
def test_paths_with_separators_are_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(Rejected, match="cannot mount"):
        host(**settings)
