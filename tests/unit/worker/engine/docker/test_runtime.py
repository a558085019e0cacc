"""Tests for the runtime's changes to OCI bundles and for dockerd's configuration."""

from __future__ import annotations

import json
import os
import stat
import tomllib
from pathlib import Path
from typing import Any

import pytest

from skep.cli.main import main
from skep.errors import Rejected
from skep.worker.engine.docker.adapters import setup
from skep.worker.engine.docker.core.daemonfile import with_runtime
from skep.worker.engine.docker.runtime import create

SETKEY = {"path": "/proc/1/exe", "args": ["libnetwork-setkey", "-exec-root=/x", "id", "c"]}
GPU = {"path": "/usr/bin/nvidia-container-runtime-hook", "args": ["hook", "prestart"]}


def test_only_the_network_namespace_and_dockers_hook_are_changed() -> None:
    config = {
        "process": {"args": ["sh"]},
        "hooks": {"prestart": [SETKEY, GPU], "poststop": None},
        "linux": {
            "cgroupsPath": "/docker/x",
            "namespaces": [{"type": "mount"}, {"type": "network"}, {"type": "pid"}],
        },
    }
    create.patch_config(config, "/run/skep/n1/netns/t1")
    assert config == {
        "process": {"args": ["sh"]},
        "hooks": {"prestart": [GPU], "poststop": []},
        "linux": {
            "cgroupsPath": "/docker/x",
            "namespaces": [
                {"type": "mount"},
                {"type": "pid"},
                {"type": "network", "path": "/run/skep/n1/netns/t1"},
            ],
        },
    }


def test_cgroup_path_follows_link_from_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(create, "LINKS", str(tmp_path))
    (tmp_path / "abc").symlink_to("/proc/self/ns/net")
    (tmp_path / "config.json").write_text('{"linux": {"cgroupsPath": "system.slice:docker:abc"}}')
    executed: list[list[str]] = []
    monkeypatch.setattr(os, "execvp", lambda _, args: executed.append(args))
    args = ["--root", "/r", "--systemd-cgroup", "create", "--bundle", str(tmp_path), "abc"]

    def cgroups_path() -> str:
        create.main(args)
        return str(json.loads((tmp_path / "config.json").read_text())["linux"]["cgroupsPath"])

    # Without a link, the engine chooses the cgroup.
    assert cgroups_path() == "system.slice:docker:abc"
    assert executed.pop() == ["runc", *args]
    (tmp_path / "abc.cgroup").symlink_to("/skep/w1/containers")
    assert cgroups_path() == "/skep/w1/containers/abc"
    assert executed.pop() == ["runc", "--root", "/r", "create", "--bundle", str(tmp_path), "abc"]


def test_a_bundle_without_hooks_gets_none() -> None:
    config: dict[str, Any] = {}
    create.patch_config(config, "/n")
    assert config == {"linux": {"namespaces": [{"type": "network", "path": "/n"}]}}


@pytest.mark.parametrize(
    ("command_line", "bundle", "log"),
    [
        ("--root /r --log /l create --bundle /b --pid-file /p abc", "/b", "/l"),
        ("--log=/l create --bundle=/b abc", "/b", "/l"),
        ("create -b /b abc", "/b", None),
        ("create abc", None, None),
    ],
)
def test_arguments(command_line: str, bundle: str | None, log: str | None) -> None:
    options, container_id = create.parse(command_line.split())
    assert (options.get("--bundle"), options.get("--log"), container_id) == (bundle, log, "abc")


def test_container_without_network_namespace_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(create, "LINKS", str(tmp_path))
    with pytest.raises(create.CreateError, match="no network namespace found for container abc"):
        create.read_namespace("abc")
    (tmp_path / "abc").symlink_to(tmp_path / "gone")
    with pytest.raises(create.CreateError, match="cannot open the network namespace"):
        create.read_namespace("abc")
    # After a reboot, the namespace's mount point is a regular file.
    (tmp_path / "gone").touch()
    with pytest.raises(create.CreateError, match="is not a network namespace"):
        create.read_namespace("abc")
    (tmp_path / "abc").unlink()
    (tmp_path / "abc").symlink_to("/proc/self/ns/net")
    assert create.read_namespace("abc") == "/proc/self/ns/net"


def test_other_daemon_settings_are_preserved() -> None:
    text = '{"log-driver": "journald", "runtimes": {"nvidia": {"path": "n"}}}'
    changed = with_runtime(text, "/lib/skep-runtime")
    assert changed is not None
    assert json.loads(changed) == {
        "log-driver": "journald",
        "runtimes": {"nvidia": {"path": "n"}, "skep": {"path": "/lib/skep-runtime"}},
    }
    assert with_runtime(changed, "/lib/skep-runtime") is None
    assert (
        with_runtime("", "/p")
        == '{\n  "runtimes": {\n    "skep": {\n      "path": "/p"\n    }\n  }\n}\n'
    )


@pytest.mark.parametrize("text", ["{", "[]", '{"runtimes": []}'])
def test_an_invalid_configuration_is_not_changed(text: str) -> None:
    with pytest.raises(Rejected):
        with_runtime(text, "/p")


def test_setup_docker_reports_changes_and_is_idempotent(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory, file, pid_file = tmp_path / "lib", tmp_path / "etc/daemon.json", tmp_path / "none"
    args = ("node", "setup", "--to", str(directory), "--config", str(file))
    assert main((*args, "--pid-file", str(pid_file))) == 0
    assert capsys.readouterr().out == (
        f"wrote {directory}/skep-runtime\n"
        f"wrote {directory}/skep-runtime-create.py\n"
        f'{file}: set runtime "skep" to {directory}/skep-runtime\n'
        f"{file}: to enable live-restore, start dockerd and run this command again\n"
        "dockerd is not running; it will load the runtime when it starts\n"
    )
    assert (directory / setup.PROGRAM).stat().st_mode & stat.S_IXUSR
    before = file.stat()
    assert main((*args, "--pid-file", str(pid_file))) == 0
    assert capsys.readouterr().out.startswith(
        f"the runtime is already installed in {directory}\n"
        f'{file}: runtime "skep" is already configured\n'
    )
    assert file.stat().st_ino == before.st_ino

    file.write_text("{,")
    assert main((*args, "--pid-file", str(pid_file))) == 2
    assert f"{file}: invalid JSON" in capsys.readouterr().err


def test_setup_podman_is_idempotent(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "containers.conf.d" / "skep.conf"
    args = ("node", "setup", "--engine", "podman", "--config", str(file))
    assert main(args) == 0
    assert capsys.readouterr().out == (
        f"wrote {file}\nto apply it, run: systemctl try-restart podman.service\n"
    )
    settings = {"cgroup_manager": "cgroupfs", "exit_command_delay": 30}
    assert tomllib.loads(file.read_text()) == {"engine": settings}
    before = file.stat()
    assert main(args) == 0
    assert capsys.readouterr().out == f"{file} is up to date\n"
    assert file.stat().st_ino == before.st_ino
