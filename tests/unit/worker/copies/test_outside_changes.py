"""Copies whose directories are moved, recreated or unmounted outside of Skep."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.copies import LocalCopy, RecordedCopy
from skep.explain import copies as explain
from skep.worker.engine.process.adapters import proc
from skep.worker.storage.adapters import markers
from tests.unit.worker.copies.test_identity import TASK, Node, node, run

__all__ = ["node"]


def shell(script: str, directory: Path) -> None:
    subprocess.run(("sh", "-ec", script), cwd=directory, check=True)


def list_copy_commands(copy: LocalCopy) -> list[str]:
    record = RecordedCopy(
        node_id=NodeId("n1"),
        engine=copy.engine,
        directory=copy.directory,
        live_directory=copy.live_directory,
        is_live_empty=copy.is_live_empty,
    )
    return [line for line in explain._advise_copying(record, "n1") if line.startswith(" ")]


@pytest.mark.skipif(not shutil.which("rsync"), reason="requires rsync")
@pytest.mark.parametrize(
    "move",
    [
        "rsync -aI --remove-source-files root/data/_data/ copy/data/_data/",
        "cp -a root/data/_data/. copy/data/_data; rm -r root",
    ],
)
def test_the_remedy_for_a_moved_data_root_cannot_destroy_data(
    node: Node, tmp_path: Path, move: str
) -> None:
    async def check() -> None:
        await node.claim("data", TASK)
        old, node.root = node.data, node.copy_root("cp", "-a")
        shell("mkdir base; echo live > base/table", old)
        (command,) = list_copy_commands(await node.look())
        shell(command, tmp_path)
        assert (node.data / "base/table").read_text() == "live\n"

        shell(move, tmp_path)
        assert (await node.look()).live_directory == str(old)
        assert list_copy_commands(await node.look()) == []
        # The command was printed before the move, and is even repeated over a new database.
        old.mkdir(parents=True, exist_ok=True)
        shell(f"{command}; mkdir -p base; echo new > base/table; {command}", node.data)
        kept = {path.read_text() for path in node.data.parent.glob(".replaced-*/base/table")}
        assert kept == {"live\n", "new\n"}

    run(check)


def test_a_reboot_may_replace_tmp_itself(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async def check() -> None:
        copy_id = await node.claim("/tmp")
        monkeypatch.setattr(markers, "read_fingerprint", lambda _: "a new tmpfs")
        assert (await node.look("/tmp")).id == ""
        node.restart("second")
        assert (await node.look("/tmp")).id == copy_id

    run(check)


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root")
def test_a_node_in_a_container_reboots_without_its_kernel() -> None:
    script = f"import {proc.__name__} as proc; print(proc.read_startup_id(), end='')"
    command = ("unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", script)
    assert subprocess.check_output(command, text=True) != proc.read_startup_id()
