"""Deploys and enters services with volumes, on machines whose cluster is lost and restored."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.local_cluster import eventually
from tests.support.machines import DirectoryMachine

WITHIN_S = 90.0


def deploy(
    manager: DirectoryMachine, directory: Path, stack: str, **services: dict[str, Any]
) -> None:
    volumes = dict.fromkeys(services)
    (directory / "stack.yml").write_text(json.dumps({"services": services, "volumes": volumes}))
    manager.skep("stack", "deploy", "--detach", "-c", str(directory / "stack.yml"), stack)


def run_in(manager: DirectoryMachine, name: str, script: str) -> str:
    words = ("exec", f"{name}_{name}", "--", "sh", "-c", script)
    eventually(lambda: manager.run(*words[:3], "true").returncode == 0, WITHIN_S, name)
    return manager.skep(*words).strip()
