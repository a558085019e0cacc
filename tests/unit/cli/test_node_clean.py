"""Tests for `skep local clean`: node selection, safety checks and output."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from skep.cli.errors import Exit
from skep.cli.main import main
from skep.discovery.local import core, home, processes, procs
from skep.localcluster import cluster as local
from skep.runtime.env import RandomIds

CompletedProcess = subprocess.CompletedProcess[str]


class FakeMachine:
    """A local cluster in which only the processes in `running` are running."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("SKEP_HOME", str(directory))
        options = core.ClusterOptions(1, 2)
        self.cluster = core.plan_cluster("demo", options, 64, RandomIds(random.Random("x")))
        home.Home("demo").save(self.cluster)
        self.running: set[str] = set()
        self.leftovers = {"w1": ["interface skep-ing"], "w2": list[str]()}
        self.error = ""
        monkeypatch.setattr(processes, "states", self._states)
        monkeypatch.setattr(local, "clean_nodes", self._clean)

    def _states(self, _: home.Home, cluster: core.LocalCluster) -> list[processes.State]:
        info = procs.ProcessInfo(1, 1, "S", 1)
        return [
            processes.State(process, info if process.name in self.running else None)
            for process in core.processes(cluster)
        ]

    def _clean(
        self, _: home.Home, __: core.LocalCluster, nodes: Iterable[core.LocalNode], *flags: str
    ) -> list[tuple[core.LocalNode, CompletedProcess]]:
        results = []
        for node in nodes:
            if self.error and not flags:
                results.append(
                    (node, CompletedProcess([], 2, "", f"a line\nnetproxy: {self.error}\n"))
                )
                continue
            verb = "would remove" if flags == ("--dry-run",) else "removed"
            text = "".join(f"{verb}: {item}\n" for item in self.leftovers[node.name])
            if verb == "removed":
                self.leftovers[node.name] = []
            results.append((node, CompletedProcess([], 0, text, "")))
        return results


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeMachine:
    return FakeMachine(tmp_path, monkeypatch)


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    try:
        code = main(["local", "clean", *words, "--name", "demo"])
    except SystemExit as error:
        code = int(error.code or 0)
    out, err = capsys.readouterr()
    return code, out, err


def test_clean_is_a_dry_run_without_yes(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(capsys, "w1") == (
        0,
        "w1: would remove: interface skep-ing\nnothing was removed; use --yes to remove these "
        "items\n",
        "",
    )
    assert machine.leftovers["w1"]
    assert run(capsys, "--all", "--yes") == (
        0,
        "w1: removed: interface skep-ing\nw2: nothing to clean up\n",
        "",
    )
    assert run(capsys, "w1", "w1", "--yes") == (0, "w1: nothing to clean up\n", "")


def test_clean_fails_while_the_netproxy_is_running(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.running = {"w1.netproxy", "w1.agent"}
    code, _, err = run(capsys, "w1", "--yes")
    assert code == Exit.REFUSED
    assert "w1.netproxy is still running" in err
    assert "skep local stop w1.netproxy --cluster demo" in err
    # Other nodes are unaffected.
    assert run(capsys, "w2", "--yes")[0] == 0


def test_clean_fails_while_tasks_are_running(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.error = "tasks are still running on this node: t1 (pid 7)"
    code, _, err = run(capsys, "w1", "--yes")
    assert code == Exit.REFUSED
    assert "w1: tasks are still running on this node: t1 (pid 7)" in err


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "specify either the nodes"),
        (("w1", "--all"), "specify either the nodes"),
        (("m1",), "'m1' has no netproxy in local cluster 'demo'; available nodes: w1, w2"),
    ],
)
def test_invalid_node_selection(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str], args: tuple[str, ...], message: str
) -> None:
    code, _, err = run(capsys, *args)
    assert (code, message in err) == (Exit.USAGE, True), err
