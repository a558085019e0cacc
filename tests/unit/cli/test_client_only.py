"""The client works without the libraries that only the extra `node` installs."""

from __future__ import annotations

import importlib.metadata
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from deploy.image import wheels
from tests.support.inprocess.shell import Shell

IMPORT_CLIENT = """
import importlib, pkgutil
import skep.cli, skep.client, skep.ui
from skep.cli.parser.options import NODE_COMMANDS

# The modules that also have commands for clients must load.
node_only = {"machine", "quorum_recovery", "swarm"}
assert node_only <= {path.partition(".")[0] for path in NODE_COMMANDS}
for package in (skep.cli, skep.client, skep.ui):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if module.name.removeprefix("skep.cli.commands.") not in node_only:
            importlib.import_module(module.name)
"""


@pytest.fixture(scope="module")
def foreign_modules() -> list[str]:
    """The installed top-level modules that a client's installation would not have."""
    project = tomllib.loads((wheels.ROOT / "pyproject.toml").read_text())["project"]
    constraints = (wheels.ROOT / "constraints.txt").read_text()
    client = {"skep", *wheels.select_pins(constraints, project["dependencies"])}
    return [
        module
        for module, names in importlib.metadata.packages_distributions().items()
        if not client & {re.sub(r"[_.]", "-", name).lower() for name in names}
    ]


def run(script: str, hidden: list[str], home: Path) -> subprocess.CompletedProcess[str]:
    script = f"import sys; sys.modules.update(dict.fromkeys({hidden}))\n{script}"
    environment = {"HOME": str(home), "PATH": os.defpath}
    command = (sys.executable, "-c", script)
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def run_command(line: str, hidden: list[str], home: Path) -> subprocess.CompletedProcess[str]:
    return run(f"from skep.cli.main import main; sys.exit(main({line.split()}))", hidden, home)


@pytest.mark.slow
def test_client_modules_load(foreign_modules: list[str], tmp_path: Path) -> None:
    assert {"pysyncobj", "uvloop", "asyncssh", "requests"} <= {*foreign_modules}
    result = run(IMPORT_CLIENT, foreign_modules, tmp_path)
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("line", ["local up", "init", "import swarm", "cluster restore FILE"])
def test_node_command_says_what_to_install(
    line: str, foreign_modules: list[str], tmp_path: Path
) -> None:
    result = run_command(line, foreign_modules, tmp_path)
    assert result.returncode == 2
    [message] = result.stderr.splitlines()
    assert "uv tool install --force '.[node]'" in message
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_client_can_continue_a_restore(foreign_modules: list[str], tmp_path: Path) -> None:
    result = run_command("cluster restore --nodes 1 --context absent", foreign_modules, tmp_path)
    assert "context 'absent' not found" in result.stderr


@pytest.mark.slow
def test_client_can_verify_a_backup(
    shell: Shell, foreign_modules: list[str], tmp_path: Path
) -> None:
    arguments = f"{tmp_path / 'backup'} --key-file {shell.file('secret', 'key')}"
    assert shell.skep(f"cluster export {arguments}") == 0, shell.err
    result = run_command(f"cluster restore --dry-run {arguments}", foreign_modules, tmp_path)
    assert "backup is valid" in result.stdout, result.stderr
