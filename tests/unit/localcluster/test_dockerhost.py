"""Tests for selecting and validating the container engine of a local cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from skep.errors import OperationError
from skep.localcluster import dockerhost

PODMAN = {"Components": [{"Name": "Podman Engine"}], "Version": "5.8.6"}


@pytest.mark.parametrize(
    ("sockets", "expected"),
    [
        ((), "docker"),
        (("docker",), "docker"),
        (("podman",), "podman"),
        (("docker", "podman"), "docker"),
    ],
)
def test_podman_is_used_if_docker_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sockets: tuple[str, ...], expected: str
) -> None:
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.setattr(dockerhost, "DEFAULT", f"unix://{tmp_path}/docker")
    monkeypatch.setattr(dockerhost, "PODMAN", f"unix://{tmp_path}/podman")
    for name in sockets:
        (tmp_path / name).touch()
    assert dockerhost.select_host(None) == f"unix://{tmp_path}/{expected}"
    assert dockerhost.select_host("unix:///own.sock") == "unix:///own.sock"


@pytest.mark.parametrize(
    ("version", "info", "expected"),
    [
        (PODMAN, {"CgroupDriver": "cgroupfs"}, ""),
        (PODMAN, {"CgroupDriver": "systemd"}, "run: skep node setup --engine podman"),
        ({}, {"Runtimes": {"runc": {}}}, "run: skep node setup"),
        ({}, {"Runtimes": {"skep": {}}, "CgroupDriver": "systemd"}, ""),
    ],
)
def test_missing_engine_setup_produces_a_warning(
    monkeypatch: pytest.MonkeyPatch,
    version: dict[str, Any],
    info: dict[str, Any],
    expected: str,
) -> None:
    responses = {"/version": version, "/info": info}
    monkeypatch.setattr(dockerhost, "_get_json", lambda _, path: responses[path])
    warnings: list[str] = []
    dockerhost.check_engine("unix:///run/engine.sock", warnings.append, is_kernel=True)
    output = "".join(warnings)
    assert expected in output
    assert bool(output) is bool(expected)


def test_rootless_podman_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    responses = {"/version": PODMAN, "/info": {"Rootless": True}}
    monkeypatch.setattr(dockerhost, "_get_json", lambda _, path: responses[path])
    with pytest.raises(OperationError, match="use rootful Podman"):
        dockerhost.check_engine(
            "unix:///run/user/1000/podman/podman.sock", pytest.fail, is_kernel=True
        )
