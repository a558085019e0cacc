"""Tests for translating requests for Podman and rejecting settings that it does not support."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import TaskId
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected, Retryable
from skep.worker.engine.docker.core.capabilities import detect_capabilities
from skep.worker.engine.docker.core.description import build_attributes, find_unsupported_reason
from skep.worker.engine.docker.core.errors import (
    ApiError,
    find_conflicting_container,
    translate_error,
)
from skep.worker.engine.docker.core.podman import translate_body, volumes_to_create
from skep.worker.engine.docker.core.records import RECORD_FORMAT, ContainerRecord
from skep.worker.engine.docker.core.unsupported import reject_unsupported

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


def translate_host_config(**settings: Any) -> dict[str, Any]:
    """Return the HostConfig with these settings, translated for Podman."""
    body = {"Image": "web:1", "HostConfig": {"Binds": [], "Mounts": [], **settings}}
    before = repr(body)
    result = translate_body(body, RECORD)
    assert repr(body) == before
    assert result["Image"] == "web:1"
    host_config: dict[str, Any] = result["HostConfig"]
    return host_config


def test_engine_is_identified_by_version_response() -> None:
    podman, docker = detect_capabilities(VERSION), detect_capabilities(DOCKER)
    assert (podman.architecture, podman.local_build_registry) == ("amd64", "localhost")
    assert not podman.can_resolve_digests
    assert docker.can_resolve_digests
    body: dict[str, Any] = {"HostConfig": {"Runtime": "skep"}}
    assert docker.translate_body(body, RECORD) == body
    assert docker.volumes_to_create(body) == []
    assert detect_capabilities({}).translate_body(body, RECORD) == body


def test_container_joins_network_namespace_without_custom_runtime() -> None:
    assert translate_host_config(Runtime="skep", NetworkMode="none", PidsLimit=7) == {
        "Binds": [],
        "Mounts": [],
        "NetworkMode": "ns:/run/skep/n1/netns/t1",
        "CgroupParent": "/skep/n1/containers",
        "PidsLimit": 7,
    }
    assert translate_host_config(NetworkMode="host")["NetworkMode"] == "host"


def test_unlimited_pids_and_swap_are_translated() -> None:
    assert translate_host_config()["PidsLimit"] == 0
    assert translate_host_config(MemorySwap=-1)["MemorySwap"] > 1 << 50
    assert translate_host_config(MemorySwap=5)["MemorySwap"] == 5


def test_tmpfs_is_world_writable_by_default() -> None:
    mounts = [
        {"Type": "tmpfs", "Target": "/a", "TmpfsOptions": {"SizeBytes": 5}},
        {"Type": "tmpfs", "Target": "/b", "TmpfsOptions": {"Mode": 0o700}},
        {"Type": "tmpfs", "Target": "/c"},
    ]
    options = [
        mount.get("TmpfsOptions") for mount in translate_host_config(Mounts=mounts)["Mounts"]
    ]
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
    assert volumes_to_create({"HostConfig": {"Mounts": mounts}}) == [
        {"Name": "far", "Labels": {"a": "b"}, "Driver": "local", "DriverOpts": nfs},
        {"Name": "both", "Labels": {"a": "b"}},
    ]
    host_config = translate_host_config(Mounts=mounts, Binds=["/x:/x:rw"])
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
        (
            RunSpec(container=ContainerSpec(security_opt=("seccomp={}",))),
            "an inline profile in `security",
        ),
        (RunSpec(mounts=(ANONYMOUS,)), "`driver_opts` on an anonymous volume"),
        (RunSpec(mounts=(SUBPATH,)), "`subpath` on a volume"),
    ],
)
def test_settings_that_podman_would_ignore_are_rejected(run: RunSpec, expected: str) -> None:
    reject_unsupported(run, detect_capabilities(DOCKER).unsupported)
    with pytest.raises(
        Rejected, match=f"^this node uses Podman, which does not support {expected}"
    ):
        reject_unsupported(run, detect_capabilities(VERSION).unsupported)


def test_settings_that_podman_supports_are_accepted() -> None:
    container = ContainerSpec(security_opt=("seccomp=unconfined",), annotations=(("a", "b"),))
    reject_unsupported(RunSpec(container=container), detect_capabilities(VERSION).unsupported)
    reject_unsupported(
        RunSpec(mounts=(SUBPATH,)), detect_capabilities({**VERSION, "Version": "6.0.1"}).unsupported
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
    error = translate_error(ApiError(500, message), "failed to create container")
    assert isinstance(error, Rejected)
    assert str(error) == expected


def test_name_conflict_is_recognized_by_message() -> None:
    conflict = (
        'the container name "web.1.t1" is already in use by 0ade2398d85d. You have to remove that'
    )
    error = ApiError(500, f"container create: creating container storage: {conflict}")
    assert find_conflicting_container(error) == "0ade2398d85d"
    docker = (
        'Conflict. The container name "/web.1.t1" is already in use by container "0ade2398d85d"'
    )
    assert find_conflicting_container(ApiError(409, docker)) == "0ade2398d85d"
    assert find_conflicting_container(ApiError(500, "listen tcp :80: bind: address in use")) is None
    locked = translate_error(ApiError(500, "database is locked"), "failed to create container")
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
    assert build_attributes(info, VERSION) == (
        ("docker", "Podman 5.8.6, API 1.44"),
        ("docker.cgroup", "v2, cgroupfs"),
        ("docker.id", "w1:/var/lib/containers/storage"),
        ("docker.restart", "containers keep running while Podman's service is down"),
        ("docker.runtime", "runc: Podman does not need Skep's runtime"),
        ("docker.storage", "overlay"),
    )
    assert find_unsupported_reason(info) == ""
    assert "use rootful Podman" in find_unsupported_reason({**info, "Rootless": True})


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
        translate_host_config(**settings)
