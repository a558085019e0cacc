"""Tests for the node image: its content, and the configuration that its entrypoint writes."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import yaml

from tests.support.containers import ADDRESSES, MANAGERS, WORKERS

ROOT = Path(__file__).resolve().parents[3]
IMAGE = ROOT / "deploy/image"


def load(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"skep_image_{name}", IMAGE / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    # Dataclasses look up their module in sys.modules.
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


def services() -> dict[str, Any]:
    compose_services: dict[str, Any] = yaml.safe_load(
        (ROOT / "docker-compose.test.yml").read_text()
    )["services"]
    return compose_services


def node(name: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    for key, value in services()[name]["environment"].items():
        monkeypatch.setenv(key, str(value).replace("${SKEP_NODE_VIP:-auto}", "auto"))
    return load("entrypoint").Node()


def test_compose_and_tests_agree_on_addresses() -> None:
    addresses = {
        name: service["networks"]["nodes"]["ipv4_address"]
        for name, service in services().items()
        if name != "client"
    }
    assert addresses == ADDRESSES
    for name in addresses:
        environment = services()[name]["environment"]
        assert environment["SKEP_NODE_NAME"] == name
        assert environment["SKEP_NODE_ADDRESS"] == addresses[name]
        assert environment["SKEP_NODE_ROLE"] == ("worker" if name in WORKERS else "manager")


@pytest.mark.slow
def test_all_nodes_agree_on_the_bootstrap_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    bootstrap_addresses = {node(name, monkeypatch).bootstrap_manager for name in ADDRESSES}
    assert bootstrap_addresses == {MANAGERS["m1"]}


def test_node_runs_the_processes_for_its_role(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = {name: node(name, monkeypatch) for name in ("m1", "w1")}
    names = {
        name: [process.name for process in (*instance.engine(), *instance.processes())]
        for name, instance in nodes.items()
    }
    # A node without an agent sends no heartbeats and is reported as down.
    assert names["m1"] == ["manager", "netproxy", "agent"]
    # A worker can be promoted; its manager starts once manager.json exists.
    assert names["w1"] == ["containerd", "dockerd", "manager", "netproxy", "agent"]


def test_wheels_are_exactly_the_runtime_dependencies() -> None:
    pins = load("wheels")._pins()
    # The last one is needed by grpcio.
    assert {"grpcio", "pysyncobj", "uvloop", "typing-extensions"} <= pins.keys()
    assert not {"pytest", "mypy", "ruff", "setuptools", "grpcio-tools"} & pins.keys()
    for name, pin in pins.items():
        assert pin.startswith(f"{name}==")
        assert "--hash=sha256:" in pin


def test_unpinned_dependency_is_reported() -> None:
    with pytest.raises(SystemExit, match="is missing requests"):
        load("wheels").select_pins("grpcio==1 \\\n    --hash=sha256:00\n", ["requests>=2"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    sorted(p for p in (ROOT / "deploy").rglob("*") if p.is_file() and p.suffix != ".pyc"),
    ids=lambda p: p.name,
)
def test_deploy_files_contain_no_urls(path: Path) -> None:
    for line in path.read_text().splitlines():
        assert "http://" not in line and "https://" not in line, line  # noqa: PT018


@pytest.mark.parametrize(("python", "expected"), [("3.11", "b==1"), ("3.15", "b==2")])
def test_wheels_are_selected_for_the_target_python(
    python: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requirements = (
        "a==1 \\\n    --hash=sha256:00\n"
        "b==1 ; python_full_version < '3.15' \\\n    --hash=sha256:00\n"
        "b==2 ; python_full_version >= '3.15' \\\n    --hash=sha256:00\n"
        "c==1 ; sys_platform == 'win32' \\\n    --hash=sha256:00\n"
    )
    wheels, requested = load("wheels"), []
    monkeypatch.setattr(wheels, "_pins", lambda: {"all": requirements})
    monkeypatch.setattr(wheels, "pip", lambda *_, text: requested.append(text))
    wheels.download(tmp_path, "arm64", python)
    assert requested == [f"a==1 --hash=sha256:00\n{expected} --hash=sha256:00\n"]
