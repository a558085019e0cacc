"""Tests for parsing the engine's times, states, errors, health checks, and attributes."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, Pairs, TaskId, pairs, replace
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, Node, share_engine
from skep.domain.spec.service import INHERITED_TIMINGS, HealthCheck
from skep.domain.tasktext import reveal
from skep.errors import Rejected, Retryable
from skep.worker.engine.core.causes import Explanation
from skep.worker.engine.docker.core.description import build_attributes
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.image import merge_health_checks
from skep.worker.engine.docker.core.records import ContainerRecord
from skep.worker.engine.docker.core.state import (
    explain_external_signal,
    parse_exit,
    parse_started,
    removed_exit,
)
from skep.worker.engine.protocol import Started
from tests.unit.manager.build import node

RECORD = ContainerRecord(format=1, task_id=TaskId("t1"), name="web.1.t1", memory_bytes=64)
NEVER = "0001-01-01T00:00:00Z"
NOW = 99


@pytest.mark.parametrize(
    ("state", "cause", "reason"),
    [
        ({"ExitCode": 0}, "", ""),
        ({"ExitCode": 3}, "", ""),
        ({"ExitCode": 137}, "", ""),
        ({"ExitCode": 137}, "why", "why"),
        (
            {"ExitCode": 137, "OOMKilled": True},
            "why",
            "out of memory: its limit is 64 bytes (OOM)",
        ),
        (
            {"ExitCode": 1, "OOMKilled": True},
            "",
            "out of memory: its limit is 64 bytes; one of its processes was killed (OOM)",
        ),
        ({"ExitCode": 127, "Error": "no go"}, "", "no go"),
        ({"ExitCode": 3, "Error": "container ed00: container is running"}, "", ""),
    ],
)
def test_exit_reasons(state: dict[str, Any], cause: str, reason: str) -> None:
    known = Explanation(cause) if cause else None
    exit_ = parse_exit(state, RECORD, NOW, known)
    assert (exit_.exit_code, exit_.finished_at_ns, exit_.reason) == (state["ExitCode"], NOW, reason)
    with_time = {**state, "FinishedAt": "1970-01-01T00:00:01Z"}
    assert parse_exit(with_time, RECORD, NOW, known).finished_at_ns == SECOND_NS


def test_started_state_is_parsed() -> None:
    health = HealthCheck(test=("CMD", "true"))
    state = {"StartedAt": "1970-01-01T00:00:01Z", "Pid": 7}
    assert parse_started(state, health) == Started(pid=7, started_at_ns=SECOND_NS, health=health)
    assert parse_started({"StartedAt": NEVER, "Pid": 0}, None) is None


def test_externally_caused_exits() -> None:
    assert removed_exit(NOW).exit_code == 137
    assert reveal(explain_external_signal("15").text).startswith("the Docker engine sent SIGTERM")
    assert reveal(explain_external_signal("TERM").text).startswith("the Docker engine sent TERM")
    assert reveal(explain_external_signal("").text).startswith("the Docker engine sent a signal")


CREATE = "failed to create shim task: OCI runtime create failed: runc create failed: "
START = CREATE + "unable to start container process: "
NEW_START = "failed to create task for container: " + START
INIT = "error during container init: "


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "message", "expected", "kind"),
    [
        (404, "No such image: nosuch:1", "No such image: nosuch:1", Rejected),
        (
            400,
            START + 'exec: "/nosuch": stat /nosuch: no such file or directory: unknown',
            'executable "/nosuch" not found in the image (exit code 127)',
            Rejected,
        ),
        (
            400,
            START + 'exec: "x": executable file not found in $PATH: unknown',
            'executable "x" not found in the image (exit code 127)',
            Rejected,
        ),
        (
            400,
            START + 'exec: "/etc/passwd": permission denied: unknown',
            '"/etc/passwd" in the image is not executable (exit code 126)',
            Rejected,
        ),
        (
            400,
            "Unknown runtime specified zzz",
            "runtime zzz is not registered with dockerd",
            Rejected,
        ),
        (
            400,
            "Unknown runtime specified skep",
            "Skep's runtime is not registered with dockerd: run `skep node setup` on this node",
            Rejected,
        ),
        (
            400,
            "unknown or invalid runtime name: skep",
            "Skep's runtime is not registered with dockerd: run `skep node setup` on this node",
            Rejected,
        ),
        (
            500,
            "unable to find user nosuch: no matching entries in passwd file",
            "user nosuch not found in the image",
            Rejected,
        ),
        (
            400,
            'invalid mount config for type "bind": bind source path does not exist: /nosuch',
            "bind source /nosuch does not exist on this node",
            Rejected,
        ),
        (
            404,
            'create v1: error looking up volume plugin nodrv: plugin "nodrv" not found',
            "volume driver nodrv not found on this node",
            Rejected,
        ),
        (
            400,
            'error looking up logging plugin nolog: plugin "nolog" not found',
            "log driver nolog not found on this node",
            Rejected,
        ),
        (
            500,
            'could not select device driver "" with capabilities: [[gpu]]',
            "this node's Docker engine does not support GPUs: install nvidia-container",
            Rejected,
        ),
        (
            500,
            'could not select device driver "acme" with capabilities: [[tpu]]',
            'this node has no device driver "acme" with capabilities [[tpu]]',
            Rejected,
        ),
        (
            500,
            'error gathering device information while adding custom device "/dev/x": no such file '
            "or directory",
            "device /dev/x not found on this node",
            Rejected,
        ),
        (400, "No command specified", "the image has no default command", Rejected),
        (500, "write /x: no space left on device", "the node's disk is full", Retryable),
        (
            500,
            CREATE.removesuffix("runc create failed: ") + "skep: there is no network: unknown",
            "doing: skep: there is no network",
            Rejected,
        ),
        (500, "something new", "doing: something new", Retryable),
        (400, '{"message":"bad\\nthing"}', "doing: bad thing", Rejected),
    ],
)
def test_errors(status: int, message: str, expected: str, kind: type[Exception]) -> None:
    error = translate_error(ApiError(status, message), "doing")
    assert isinstance(error, kind)
    assert str(error).startswith(expected)


@pytest.mark.parametrize(
    "before",
    [
        pytest.param(
            "OCI runtime create failed: container_linux.go:377: starting container process caused: "
            "process_linux.go:495: container init caused: ",
            id="docker 20.10.5, runc 1.0",
        ),
        pytest.param(START + INIT, id="docker 20.10.24, runc 1.1"),
        pytest.param(NEW_START + INIT, id="docker 28.5.2, runc 1.3"),
    ],
)
def test_an_unknown_error_is_shown_without_its_prefixes(before: str) -> None:
    error = translate_error(
        ApiError(500, f"{before}sethostname: invalid argument: unknown"), "starting it"
    )
    assert (type(error), str(error)) == (Rejected, "starting it: sethostname: invalid argument")


USERNS = (
    "dockerd has userns-remap enabled, which is incompatible with Skep networks, host networking "
    "and privileged mode: set `userns_mode: host` on the service, or remove userns-remap from the "
    "node's daemon.json"
)
NO_INIT = (
    "`init: true` requires docker-init, which was not found: install tini on this node, or remove "
    "`init`"
)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            START + INIT + 'error mounting "sysfs" to rootfs at "/sys": mount sysfs:/sys (via '
            "/proc/self/fd/9), flags: 0xf: operation not permitted: unknown",
            USERNS,
        ),
        (
            NEW_START + INIT + 'error mounting "sysfs" to rootfs at "/sys": mount src=sysfs, '
            "dst=/sys, dstFd=/proc/thread-self/fd/14, "
            "flags=MS_RDONLY|MS_NOSUID|MS_NODEV|MS_NOEXEC: operation not permitted",
            USERNS,
        ),
        ("cannot share the host's network namespace when user namespaces are enabled", USERNS),
        (
            "privileged mode is incompatible with user namespaces.  You must run the container in "
            "the host namespace when running privileged mode",
            USERNS,
        ),
        ('exec: "docker-init": executable file not found in $PATH', NO_INIT),
        (
            START + INIT + 'error mounting "/nosuch/tini" to rootfs at "/sbin/docker-init": stat '
            "/nosuch/tini: no such file or directory: unknown",
            NO_INIT,
        ),
        (
            NEW_START + INIT + 'error mounting "/tmp" to rootfs at "/etc/passwd": mount src=/tmp, '
            "dst=/etc/passwd, dstFd=/proc/thread-self/fd/14, flags=MS_BIND|MS_REC: not a "
            "directory: Are you trying to mount a directory onto a file (or vice-versa)? Check if "
            "the specified host path exists and is the expected type",
            "cannot mount /tmp at /etc/passwd: one is a directory and the other is a file",
        ),
        (
            NEW_START + INIT + "open sysctl net.ipv4.nosuch file: unsafe procfs detected: openat2 "
            "fsmount:fscontext:proc/./sys/net/ipv4/nosuch: no such file or directory",
            "sysctl net/ipv4/nosuch is not supported by this node's kernel",
        ),
    ],
)
def test_known_errors_have_specific_messages(message: str, expected: str) -> None:
    error = translate_error(ApiError(500, message), "starting it")
    assert (type(error), str(error)) == (Rejected, expected)


@pytest.mark.parametrize(
    "message",
    [
        "OCI runtime create failed: container with id exists: 0ade2398d85d: unknown",
        NEW_START + "container with given ID already exists",
    ],
)
def test_leftover_from_earlier_start_is_a_temporary_error(message: str) -> None:
    assert isinstance(translate_error(ApiError(500, message), "starting it"), Retryable)


SPEC_CHECK = HealthCheck(test=("CMD", "own"), interval_ns=7)
IMAGE_CHECK = HealthCheck(test=("CMD", "image"), interval_ns=5, retries=9)


@pytest.mark.parametrize(
    ("spec", "image", "expected"),
    [
        (None, None, None),
        (None, IMAGE_CHECK, IMAGE_CHECK),
        (SPEC_CHECK, IMAGE_CHECK, SPEC_CHECK),
        (SPEC_CHECK, None, SPEC_CHECK),
        (HealthCheck(test=("NONE",)), IMAGE_CHECK, None),
        (None, HealthCheck(test=("NONE",)), None),
        (HealthCheck(), None, None),
        (HealthCheck(unset=INHERITED_TIMINGS), IMAGE_CHECK, IMAGE_CHECK),
        (HealthCheck(retries=3), IMAGE_CHECK, HealthCheck(test=("CMD", "image"), retries=3)),
        (
            HealthCheck(interval_ns=1, start_period_ns=2, unset=INHERITED_TIMINGS),
            IMAGE_CHECK,
            HealthCheck(test=("CMD", "image"), interval_ns=1, start_period_ns=2, retries=9),
        ),
    ],
)
def test_health(
    spec: HealthCheck | None, image: HealthCheck | None, expected: HealthCheck | None
) -> None:
    assert merge_health_checks(spec, image) == expected


def test_engines_with_the_same_id_are_told_apart_by_their_data_roots() -> None:
    def node_with(notes: Pairs) -> Node:
        description = replace(node().description, attributes=pairs((*notes, (BOOT_ATTRIBUTE, "b"))))
        return node(description=description)

    first, second = (
        node_with(build_attributes({"ID": "AB:CD", "Name": "w1", "DockerRootDir": root}, {}))
        for root in ("/var/lib/docker", "/srv/docker")
    )
    assert not share_engine(first, second)
    assert share_engine(first, replace(first, name="other"))


def test_node_attributes() -> None:
    info = {
        "ID": "AB:CD",
        "Name": "w1",
        "DockerRootDir": "/var/lib/docker",
        "Runtimes": {"runc": {"path": "runc"}},
        "CgroupVersion": "2",
        "CgroupDriver": "systemd",
        "Driver": "overlay2",
        "LiveRestoreEnabled": False,
    }
    version = {"Version": "20.10.24", "ApiVersion": "1.41"}
    assert build_attributes(info, version) == (
        ("docker", "20.10.24, API 1.41"),
        ("docker.cgroup", "v2, systemd"),
        ("docker.data", "w1:/var/lib/docker"),
        ("docker.id", "AB:CD"),
        ("docker.restart", "containers stop when dockerd stops (live-restore is disabled)"),
        (
            "docker.runtime",
            "missing: run `skep node setup` to let containers join Skep networks",
        ),
        ("docker.storage", "overlay2"),
    )
    labels = ["disk=ssd", "com.example.rack", "a=b=c"]
    runtimes = {"skep": {"path": "/p"}}
    configured = {**info, "Runtimes": runtimes, "LiveRestoreEnabled": True, "Labels": labels}
    attributes = dict(build_attributes(configured, version))
    assert attributes["docker.runtime"] == "skep: /p"
    assert (
        attributes["docker.restart"]
        == "containers keep running while dockerd is down (live-restore)"
    )
    engine_labels = {
        name: value for name, value in attributes.items() if name.startswith("engine.labels.")
    }
    assert engine_labels == {
        "engine.labels.a": "b=c",
        "engine.labels.com.example.rack": "",
        "engine.labels.disk": "ssd",
    }
