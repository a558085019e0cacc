"""The image of a node: its content, and the configuration that its first program writes."""

from __future__ import annotations

import importlib.util
import sys
import tomllib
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
    # Its data classes look themselves up there.
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


def services() -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((ROOT / "docker-compose.test.yml").read_text())[
        "services"
    ]
    return found


def node(name: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    for key, value in services()[name]["environment"].items():
        monkeypatch.setenv(key, str(value).replace("${SKEP_NODE_VIP:-auto}", "auto"))
    return load("entrypoint").Node()


def test_compose_and_tests_agree_on_addresses() -> None:
    placed = {
        name: service["networks"]["nodes"]["ipv4_address"]
        for name, service in services().items()
        if name != "client"
    }
    assert placed == ADDRESSES
    for name in placed:
        environment = services()[name]["environment"]
        assert environment["SKEP_NODE_NAME"] == name
        assert environment["SKEP_NODE_ADDRESS"] == placed[name]
        assert environment["SKEP_NODE_ROLE"] == ("worker" if name in WORKERS else "manager")


def test_the_founder_is_a_manager_and_all_agree_on_it(monkeypatch: pytest.MonkeyPatch) -> None:
    founders = {node(name, monkeypatch).founder for name in ADDRESSES}
    assert founders == {MANAGERS["m1"]}


def test_a_node_runs_what_its_role_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    running = {name: node(name, monkeypatch) for name in ("m1", "w1")}
    names = {
        name: [process.name for process in (*each.engine(), *each.processes())]
        for name, each in running.items()
    }
    # A node without an agent sends no heartbeats and is reported as down.
    assert names["m1"] == ["manager", "netproxy", "agent"]
    # Its role may change: then there is a manager.json.
    assert names["w1"] == ["containerd", "dockerd", "manager", "netproxy", "agent"]


def test_wheels_are_what_skep_needs_and_no_more() -> None:
    roots = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    wheels = load("wheels")
    found = wheels.needed_at_run_time((ROOT / "constraints.txt").read_text(), roots)
    # The last one is needed by grpcio.
    assert {"grpcio", "pysyncobj", "uvloop", "typing-extensions"} <= found.keys()
    assert not {"pytest", "mypy", "ruff", "setuptools", "grpcio-tools"} & found.keys()
    for name, pin in found.items():
        assert pin.startswith(f"{name}==")
        assert "--hash=sha256:" in pin


def test_a_package_that_is_not_pinned_is_told() -> None:
    with pytest.raises(SystemExit, match="is missing requests"):
        load("wheels").needed_at_run_time("grpcio==1 \\\n    --hash=sha256:00\n", ["requests>=2"])


@pytest.mark.parametrize(
    "path",
    sorted(p for p in (ROOT / "deploy").rglob("*") if p.is_file() and p.suffix != ".pyc"),
    ids=lambda p: p.name,
)
def test_nothing_here_names_where_packages_come_from(path: Path) -> None:
    for line in path.read_text().splitlines():
        assert "http://" not in line and "https://" not in line, line  # noqa: PT018
