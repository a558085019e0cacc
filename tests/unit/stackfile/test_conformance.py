"""Conformance tests against Docker's two stack file parsers.

Each case holds small files and their output from `docker compose config` 2.40.3 and `docker stack
config` 28.5.2. That output is itself a stack file, so Skep must parse it to the same result as the
original. Where the two tools differ, Skep follows Compose. The tables in this module list every
exception and its reason.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from skep.cli.errors import Failure
from skep.cli.files.stack_loading import Sources, read_stack
from skep.domain.base import replace
from skep.domain.spec.service import DOCKER, StackSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from tests.support.conformance import load_cases

CASES = {case["id"]: case for case in load_cases("stack-files")}
COMPOSE, SWARM = "compose", "stack"
HOME = "/home/user"

# Both tools rewrite unquoted numbers (1.10 becomes 1.1, 022 becomes 18). One also rewrites booleans
# and dates, which the other rejects. Skep keeps the original text.
KEPT_VERBATIM = {
    "Y04": "1_000",
    "Y05": "1.10",
    "Y07": "0.0000001",
    "Y10": "0o17",
    "Y13": "+5",
    "Y18": "1.0",
    "Y25": "08",
    "Y08": "True",
    "Y09": "2001-12-14",
    "Y21": "2001-12-14T21:59:43Z",
    "Y27": "True 1.10",
}

# Cases in which Skep follows `docker stack config` instead of Compose.
AS_SWARM = {
    "V10": "a missing host path is not created",
    "V06": "a missing host path is not created",
    "V18": "a missing host path is not created",
    "B08": "a missing host path is not created",
    "N23": "a command continues after '|', '>' and '&&'",
    "K03": "a command continues after ';'",
    "T06": "extra_hosts keep their order",
    "B01": "extra_hosts keep their order",
    "L03": "if two files publish a port, the later file wins and the port is published once",
}

# Cases that the Docker tools print but Skep rejects: the expected message, and the reason.
REJECTED = {
    "Y36": ("has a leading zero and could be read as octal", "the number is ambiguous"),
    "D06": ("must be at least 1ms", "Docker Engine rejects it"),
    "D07": ("invalid duration", "Docker Engine rejects it"),
    "M06": ("memory must be at least 4M", "Swarm managers reject it"),
    "M12": ("memory must be at least 4M", "Swarm managers reject it"),
    "N10": ("the stack has no services", "there is nothing to deploy"),
    "R33": ("sysctl is not namespaced", "the container would not start"),
    "V07": ("is a Windows path", "nodes run Linux"),
    "Q02": (
        "port 8080 is already published",
        "a specific address overlaps with the wildcard address",
    ),
    "Q30": ("cannot be used with ports published in ingress mode", "Swarm managers reject it"),
}

# Cases that Compose (and usually Swarm) rejects, but Skep accepts because they are unambiguous.
ACCEPTED = {
    "E19": "an invalid line in .env is skipped",
    "E45": "an invalid line in .env is skipped",
    "A11": "a key without a value is ignored",
    "N08": "a key without a value is ignored",
    "Z02": "a key without a value is ignored",
    "I34": "variables in extension fields belong to other tools",
    "T01": "a number is accepted as a string",
    "T03": "a boolean is accepted as a string",
    "X10": "a boolean is accepted as a string",
    "Y28": "a number is accepted as a string",
    "Y38": "a number is accepted as a string",
    "Y40": "a number is accepted as a string",
    "Y41": "a number is accepted as a name",
    "R49": "two files may name the same group",
    "K11": "shell operators have no special meaning in a command",
}


# A volume named "v". Both tools mistake it for a Windows drive, so the container fails to start.
ONE_LETTER = "V20"
EXCEPTIONS = {ONE_LETTER, *KEPT_VERBATIM, *AS_SWARM, *REJECTED, *ACCEPTED}


class StackResult(NamedTuple):
    """A stack with its configs and secrets."""

    spec: StackSpec
    configs: tuple[ConfigSpec, ...]
    secrets: tuple[SecretSpec, ...]


class Workspace:
    """The working directory and environment in which a case's files are read."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = path
        self._monkeypatch = monkeypatch

    def read(self, *names: str, **environ: str) -> StackResult | str:
        """Return the stack in these files, or the error message if they are rejected."""
        self._monkeypatch.chdir(self.path)
        self._monkeypatch.setattr(os, "environ", {"HOME": HOME, **environ})
        try:
            stack = read_stack(Sources(names, "p"), DOCKER)
        except Failure as error:
            return str(error)
        return StackResult(stack.spec, stack.configs, stack.secrets)

    def read_tool_output(self, case: Any, tool: str) -> StackResult | str:
        """Parse the output that a Docker tool produced for a case's files."""
        if "refused" in case[tool]:
            return "refused"
        # Use a separate directory, which has no `.env`.
        name = f"{tool}/answer.yml"
        (self.path / tool).mkdir()
        (self.path / name).write_text(json.dumps(self._as_file(case[tool], tool)), "utf-8")
        return self.read(name, COMPOSE_PROFILES="*")

    def _as_file(self, value: Any, tool: str, path: tuple[str, ...] = ()) -> Any:
        """Convert a tool's recorded output back to the stack file that it printed."""
        if isinstance(value, dict):
            # Keys are not interpolated, so their dollar signs need no escaping.
            return {
                key.replace("$$", "$"): self._as_file(child, tool, (*path, key))
                for key, child in value.items()
            }
        if isinstance(value, list):
            return [self._as_file(child, tool, path) for child in value]
        if value == "null" and path[2:3] in (("networks",), ("environment",)):
            return None
        if tool == SWARM:
            value = value.replace("$", "$$")
        is_path = path[-1] in ("file", "source")
        return value.replace("DIR", str(self.path)).replace("HOME", HOME) if is_path else value


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Workspace:
    return Workspace(tmp_path, monkeypatch)


def read_case(case: Any, workspace: Workspace) -> StackResult | str:
    for name, text in case["files"].items():
        path = workspace.path / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(text.encode())
    return workspace.read(*case["args"], **case["env"])


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in CASES if name not in EXCEPTIONS])
def test_result_matches_compose(name: str, workspace: Workspace) -> None:
    case = CASES[name]
    actual = read_case(case, workspace)
    expected = workspace.read_tool_output(case, COMPOSE)
    if isinstance(expected, str):
        assert expected == "refused", "Skep cannot parse Compose's output"
        assert isinstance(actual, str)
    else:
        assert actual == expected


@pytest.mark.parametrize("name", AS_SWARM)
def test_result_matches_swarm(name: str, workspace: Workspace) -> None:
    actual = read_case(CASES[name], workspace)
    assert isinstance(actual, StackResult)
    # Compose creates the source of a bind mount in the short syntax, but Swarm does not.
    actual = actual._replace(spec=replace(actual.spec, created_paths=()))
    assert actual == workspace.read_tool_output(CASES[name], SWARM)


@pytest.mark.parametrize("name", KEPT_VERBATIM)
def test_unquoted_scalar_is_kept_verbatim(name: str, workspace: Workspace) -> None:
    actual = read_case(CASES[name], workspace)
    assert isinstance(actual, StackResult)
    run = actual.spec.services[0].task.run
    values = [value for _, value in (*run.env, *run.container.labels)]
    assert " ".join(values) == KEPT_VERBATIM[name]


@pytest.mark.parametrize("name", REJECTED)
def test_undeployable_file_is_rejected(name: str, workspace: Workspace) -> None:
    actual = read_case(CASES[name], workspace)
    assert isinstance(actual, str)
    assert REJECTED[name][0] in actual


@pytest.mark.slow
@pytest.mark.parametrize("name", ACCEPTED)
def test_unambiguous_file_is_accepted(name: str, workspace: Workspace) -> None:
    assert "refused" in CASES[name][COMPOSE]
    assert isinstance(read_case(CASES[name], workspace), StackResult)


def test_single_letter_volume_name_is_a_volume(workspace: Workspace) -> None:
    actual = read_case(CASES[ONE_LETTER], workspace)
    assert isinstance(actual, StackResult)
    (mount,) = actual.spec.services[0].task.run.mounts
    assert (mount.source, mount.target) == ("w", "/y")
