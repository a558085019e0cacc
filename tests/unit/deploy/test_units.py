"""Tests that the systemd units start existing modules and do not interfere with tasks."""

from __future__ import annotations

import importlib.util
import subprocess
from pathlib import Path

import pytest

from tests.support.deploy_files import UNITS_DIR, read_unit

UNITS = {
    "skep-manager": "skep.manager.main",
    "skep-agent": "skep.worker.main",
    "skep-netproxy": "skep.netproxy.main",
    "skep-launcher": "skep.worker.launcher",
}
# Each of these gives a service its own mount namespace (systemd.exec(5)). The netproxy mounts the
# network namespaces of tasks, and those must be visible to the agent and to Docker.
MOUNT_NAMESPACE_SETTINGS = (
    "BindPaths", "InaccessiblePaths", "MountAPIVFS", "PrivateDevices", "PrivateMounts",
    "PrivateTmp", "ProtectControlGroups", "ProtectHome", "ProtectHostname", "ProtectKernelLogs",
    "ProtectKernelModules", "ProtectKernelTunables", "ProtectProc", "ProtectSystem",
    "ReadOnlyPaths", "ReadWritePaths", "RootDirectory", "TemporaryFileSystem",
)  # fmt: skip
# Maximum exposure score from `systemd-analyze security`, from 0 to 10. Scores vary between systemd
# versions.
EXPOSURE_LIMITS = {
    "skep-manager": 2.5,
    "skep-netproxy": 4.9,
    "skep-agent": 5.6,
    "skep-launcher": 9.0,
}


def test_every_unit_is_covered() -> None:
    assert {path.stem for path in UNITS_DIR.iterdir()} == set(UNITS)


@pytest.mark.parametrize("name", UNITS)
def test_unit_starts_an_existing_module_and_always_restarts(name: str) -> None:
    unit = read_unit(name)
    service = unit["Service"]
    assert f" -m {UNITS[name]}" in service["ExecStart"]
    assert importlib.util.find_spec(UNITS[name]) is not None
    is_socket_activated = (UNITS_DIR / f"{name}.socket").exists()
    assert service["Restart"] == ("on-failure" if is_socket_activated else "always")
    # With a start limit, "start request repeated too quickly" would take the node down permanently.
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"


@pytest.mark.parametrize("name", ["skep-agent", "skep-netproxy", "skep-launcher"])
def test_stopping_a_unit_does_not_affect_tasks(name: str) -> None:
    service = read_unit(name)["Service"]
    assert service["KillMode"] == "process"
    assert service["OOMPolicy"] == "continue"
    assert not set(MOUNT_NAMESPACE_SETTINGS) & set(service)


@pytest.mark.parametrize(("name", "limit"), EXPOSURE_LIMITS.items())
@pytest.mark.host("systemd-analyze")
def test_unit_exposure_is_within_its_limit(name: str, limit: float) -> None:
    result = subprocess.run(
        (
            "systemd-analyze",
            "security",
            "--offline=true",
            "--no-pager",
            UNITS_DIR / f"{name}.service",
        ),
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    summary = result.stdout.splitlines()[-1]
    assert float(summary.split(": ")[1].split()[0]) <= limit, summary


def test_agent_uses_the_root_only_launcher_socket() -> None:
    agent = read_unit("skep-agent")
    socket_unit = read_unit("skep-launcher", "socket")["Socket"]
    assert agent["Service"]["ExecStart"].endswith(f" --launcher {socket_unit['ListenStream']}")
    assert "skep-launcher.socket" in agent["Unit"]["Wants"].split()
    assert socket_unit["SocketMode"] == "0600"


def test_tasks_inherit_no_harmful_restrictions() -> None:
    service = read_unit("skep-launcher")["Service"]
    harmful = (
        "DeviceAllow", "DevicePolicy", "IPAddressDeny", "LockPersonality",
        "MemoryDenyWriteExecute", "NoNewPrivileges", "OOMScoreAdjust", "ProtectClock",
        "RestrictNamespaces", "RestrictRealtime", "RestrictSUIDSGID", "UMask",
    )  # fmt: skip
    assert not set(harmful) & set(service)
    # These are deny lists, so tasks keep everything else.
    for key in ("CapabilityBoundingSet", "RestrictAddressFamilies", "SystemCallFilter"):
        assert service[key].startswith("~")


@pytest.mark.parametrize("name", UNITS)
@pytest.mark.host("systemd-analyze")
def test_systemd_verifies_the_unit(name: str, tmp_path: Path) -> None:
    copies = [tmp_path / unit.name for unit in UNITS_DIR.glob(f"{name}.*")]
    for copy in copies:
        text = (UNITS_DIR / copy.name).read_text()
        # Skep is not installed on this machine, and the manager's user does not exist.
        text = text.replace("/opt/skep/bin/python3", "/bin/sh").replace("User=skep\n", "")
        copy.write_text(text)
    result = subprocess.run(
        ("systemd-analyze", "verify", "--man=no", *copies),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    # It also loads the units installed on this machine, and may warn about those.
    assert [line for line in result.stderr.splitlines() if name in line] == []
