"""Small files, read as Docker's two readers of stack files read them.

`docker compose config` 2.40.3 and `docker stack config` 28.5.2 have read each of them, and their
answers stand beside it. Skep's reading is compared with what it makes of such an answer, which is a
stack file itself. Where the two differ, Skep goes with Compose; the tables here name every case in
which it doesn't, and why.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from skep.cli.errors import Failure
from skep.cli.files.stacks import Sources, read_stack
from skep.domain.spec.service import DOCKER, StackSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from tests.support.shared import shared

READINGS = shared("stacks/readings.jsonl")
CASES: dict[str, Any] = (
    {case["id"]: case for case in map(json.loads, READINGS.read_text("utf-8").splitlines())}
    if READINGS.is_file()
    else {}
)
pytestmark = pytest.mark.skipif(not CASES, reason=f"there are no readings in {READINGS}")
COMPOSE, SWARM = "compose", "stack"
HOME = "/home/user"

# Both tools rewrite plain numbers (1.10 becomes 1.1, 022 becomes 18), and one of them truths and
# dates, which the other refuses; Skep keeps what is written.
AS_WRITTEN = {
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

# Read as `docker stack config` does, and not as Compose.
AS_SWARM = {
    "V10": "a path that isn't there is not made",
    "V06": "a path that isn't there is not made",
    "B08": "a path that isn't there is not made",
    "N23": "a command goes on after '|', '>' and '&&'",
    "K03": "a command goes on after ';'",
    "T06": "extra_hosts keep their order",
    "B01": "extra_hosts keep their order",
    "L03": "a port that two files publish is the later one's, and not published twice",
}

# Taken by a tool that only prints, but refused here: what the message says, and why.
REFUSED = {
    "Y36": ("has a leading zero and could be read as octal", "a number that is read in two ways"),
    "Y46": (
        "multiple YAML documents are not supported",
        "Compose merges documents, Swarm drops all but the first",
    ),
    "D06": ("must be at least 1ms", "Docker's engine refuses it"),
    "D07": ("invalid duration", "Docker's engine refuses it"),
    "M06": ("memory must be at least 4M", "Swarm's managers refuse it"),
    "M12": ("memory must be at least 4M", "Swarm's managers refuse it"),
    "N10": ("the stack has no services", "there is nothing to deploy"),
    "R33": ("sysctl is not namespaced", "the container would not start"),
    "V07": ("is a Windows path", "nodes run Linux"),
    "V18": ("duplicate mount point /y", "Swarm's managers refuse it"),
    "X15": ("is not a valid service name", "Swarm's managers refuse it"),
    "Q02": ("port 8080 is already published", "one address is among all addresses"),
    "Q30": ("cannot be used with ports published in ingress mode", "Swarm's managers refuse it"),
}

# Refused by Compose and mostly by both, though there is no doubt what is meant.
TAKEN = {
    "E19": "a line of .env that can't be read is left out",
    "E45": "a line of .env that can't be read is left out",
    "A11": "a key without a value says nothing",
    "N08": "a key without a value says nothing",
    "Z02": "a key without a value says nothing",
    "I34": "variables in extension fields are those of other programs",
    "T01": "a number is a text as well",
    "T03": "a truth is a text as well",
    "X10": "a truth is a text as well",
    "Y28": "a number is a text as well",
    "Y38": "a number is a text as well",
    "Y40": "a number is a text as well",
    "Y41": "a number is a name as well",
    "R49": "two files may name the same group",
    "K11": "a command has no operators of a shell",
}


# A volume called "v", which both tools take for a drive of Windows, so that no container starts.
ONE_LETTER = "V20"
APART = {ONE_LETTER, *AS_WRITTEN, *AS_SWARM, *REFUSED, *TAKEN}


class Read(NamedTuple):
    """A stack, with the files that are made for it."""

    spec: StackSpec
    configs: tuple[ConfigSpec, ...]
    secrets: tuple[SecretSpec, ...]


class Folder:
    """Where a case's files are, and the shell that they are read from."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = path
        self._monkeypatch = monkeypatch

    def read(self, *names: str, **environ: str) -> Read | str:
        """The stack in these files; what is wrong, if they are refused."""
        self._monkeypatch.chdir(self.path)
        self._monkeypatch.setattr(os, "environ", {"HOME": HOME, **environ})
        try:
            found = read_stack(Sources(names, "p"), DOCKER)
        except Failure as error:
            return str(error)
        return Read(found.spec, found.configs, found.secrets)

    def answer(self, case: Any, tool: str) -> Read | str:
        """The result of one of Docker's tools for a case's files, as Skep reads it."""
        if "refused" in case[tool]:
            return "refused"
        # In a folder of its own, where no `.env` is.
        name = f"{tool}/answer.yml"
        (self.path / tool).mkdir()
        (self.path / name).write_text(json.dumps(self._as_file(case[tool], tool)), "utf-8")
        return self.read(name, COMPOSE_PROFILES="*")

    def _as_file(self, value: Any, tool: str, path: tuple[str, ...] = ()) -> Any:
        """An answer as the stack file that it was printed as."""
        if isinstance(value, dict):
            # Names hold no variables, so that a dollar sign in them is one.
            return {
                key.replace("$$", "$"): self._as_file(at, tool, (*path, key))
                for key, at in value.items()
            }
        if isinstance(value, list):
            return [self._as_file(at, tool, path) for at in value]
        if value == "null" and path[2:3] in (("networks",), ("environment",)):
            return None
        if tool == SWARM:
            value = value.replace("$", "$$")
        is_path = path[-1] in ("file", "source")
        return value.replace("DIR", str(self.path)).replace("HOME", HOME) if is_path else value


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Folder:
    return Folder(tmp_path, monkeypatch)


def read_case(case: Any, folder: Folder) -> Read | str:
    for name, text in case["files"].items():
        path = folder.path / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(text.encode())
    return folder.read(*case["args"], **case["env"])


@pytest.mark.parametrize("name", [name for name in CASES if name not in APART])
def test_a_file_is_read_as_compose_reads_it(name: str, folder: Folder) -> None:
    case = CASES[name]
    found = read_case(case, folder)
    expected = folder.answer(case, COMPOSE)
    if isinstance(expected, str):
        assert expected == "refused", "Skep can't read what Compose prints"
        assert isinstance(found, str)
    else:
        assert found == expected


@pytest.mark.parametrize("name", AS_SWARM)
def test_a_file_is_read_as_swarm_reads_it(name: str, folder: Folder) -> None:
    found = read_case(CASES[name], folder)
    assert isinstance(found, Read)
    assert found == folder.answer(CASES[name], SWARM)


@pytest.mark.parametrize("name", AS_WRITTEN)
def test_a_plain_number_stays_as_it_is_written(name: str, folder: Folder) -> None:
    found = read_case(CASES[name], folder)
    assert isinstance(found, Read)
    run = found.spec.services[0].task.run
    values = [value for _, value in (*run.env, *run.container.labels)]
    assert " ".join(values) == AS_WRITTEN[name]


@pytest.mark.parametrize("name", REFUSED)
def test_a_file_that_no_cluster_would_run_is_refused(name: str, folder: Folder) -> None:
    found = read_case(CASES[name], folder)
    assert isinstance(found, str)
    assert REFUSED[name][0] in found


@pytest.mark.parametrize("name", TAKEN)
def test_a_file_without_doubt_is_taken(name: str, folder: Folder) -> None:
    assert "refused" in CASES[name][COMPOSE]
    assert isinstance(read_case(CASES[name], folder), Read)


def test_a_volume_with_a_name_of_one_letter_is_a_volume(folder: Folder) -> None:
    found = read_case(CASES[ONE_LETTER], folder)
    assert isinstance(found, Read)
    (mount,) = found.spec.services[0].task.run.mounts
    assert (mount.source, mount.target) == ("w", "/y")
