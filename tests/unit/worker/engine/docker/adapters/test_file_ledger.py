"""One account's files cannot take the memory that a node has for other accounts."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from skep.domain import bundles, node_limits
from skep.domain.messages.session import FileDependency, FileKind
from skep.domain.spec.storage import FileReference, Mount, MountKind, ProjectMount
from skep.errors import Rejected
from skep.worker.engine.docker.adapters.files import ContainerFiles, ContainerPaths
from skep.worker.engine.docker.core.project import measure_copies
from skep.worker.engine.docker.core.records import RECORD_FILE


def test_share_is_released_with_the_files_and_survives_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_limits, "file_pool_bytes", lambda _: 800)
    paths = ContainerPaths(tmp_path, "node", run=tmp_path / "run")
    files = ContainerFiles(paths)
    for _ in range(2):
        files.write_files("t1", (), "dora", 300)
    (tmp_path / "t1" / RECORD_FILE).touch()
    for agent in (files, ContainerFiles(paths)):
        with pytest.raises(Rejected, match=r"need 100 bytes .* dora has 50 bytes left"):
            agent.write_files("t2", (), "dora", 100)
    agent.write_files("t3", (), "eve", 200)
    agent.write_files("t4", (), "", 10_000)
    agent.remove_secrets("t1")
    agent.write_files("t2", (), "dora", 100)


def test_each_copy_and_its_mount_points_are_measured() -> None:
    bundle = bundles.pack([bundles.Entry(path=b"", mode=stat.S_IFREG, data=bytes(5000))])
    files = {"s1": FileDependency(id="s1", name="part", kind=FileKind.SECRET, data=bundle)}
    project = ProjectMount(path="a", content=(FileReference(name="part", id="s1"),))
    mounts = [Mount(kind=MountKind.TMPFS, target="/a", project=project)] * 2
    assert measure_copies(mounts, files, ["/a/b/c"]) == 2 * (8192 + 1024) + 4 * 1024
    with pytest.raises(Rejected, match="limited to 1024 mounts"):
        measure_copies(mounts, files, ["/a"] * 1025)
