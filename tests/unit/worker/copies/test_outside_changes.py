"""Copies whose directories are moved, recreated or unmounted outside of Skep."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.copies import LocalCopy, RecordedCopy
from skep.explain import copies as explain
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
