"""Tests for `skep local stop --prune`: node selection, safety checks and output."""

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
        monkeypatch.setattr(local, "stop", self._stop)

    def _stop(self, _: object) -> list[procs.ProcessInfo]:
        self.running.clear()
        return []

    def _states(self, _: home.Home, cluster: core.LocalCluster) -> list[processes.State]:
        info = procs.ProcessInfo(1, 1, "S", 1)
        return [
            processes.State(process, info if process.name in self.running else None)
            for process in core.processes(cluster)
        ]

    def _clean(
        self, _: home.Home, __: core.LocalCluster, nodes: Iterable[core.LocalNode]
    ) -> list[tuple[core.LocalNode, CompletedProcess]]:
        assert not self.running
        results = []
        for node in nodes:
            if self.error:
                results.append(
                    (node, CompletedProcess([], 2, "", f"a line\nnetproxy: {self.error}\n"))
                )
                continue
            text = "".join(f"removed: {item}\n" for item in self.leftovers[node.name])
            self.leftovers[node.name] = []
            results.append((node, CompletedProcess([], 0, text, "")))
        return results


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeMachine:
    return FakeMachine(tmp_path, monkeypatch)


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    try:
        code = main(["local", "stop", "--prune", *words, "--name", "demo"])
    except SystemExit as error:
        code = int(error.code or 0)
    out, err = capsys.readouterr()
    return code, out, err


def test_netproxy_is_stopped_before_its_state_is_removed(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.running = {"w1.netproxy"}
    assert run(capsys, "w1") == (0, "w1.netproxy\nw1: removed: interface skep-ing\n", "")
    assert run(capsys, "w1", "w2") == (0, "", "")


def test_prune_fails_while_tasks_are_running(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.error = "tasks are still running on this node: t1 (pid 7)"
    code, _, err = run(capsys, "w1")
    assert code == Exit.REFUSED
    assert "w1: tasks are still running on this node: t1 (pid 7)" in err


def test_prune_requires_a_netproxy(
    machine: FakeMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.running = {"m1"}
    code, _, err = run(capsys, "m1")
    assert (code, machine.running) == (Exit.USAGE, {"m1"})
    assert "--prune requires a worker or its netproxy; workers: w1, w2" in err
