"""Backing up a cluster during writes, and restoring a new cluster from the backup."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from skep.client import sync
from skep.domain.spec.storage import ConfigSpec
from tests.support.local_cluster import CLOCK, WEB, LocalCluster, eventually
from tests.support.lone_manager import lone_manager, write_config

STARTED_S = 120.0
BEFORE = 50
REMOVED_AT_ONCE = 100
PAUSE_S = 0.01
PASSPHRASE = "correct horse battery staple"


@contextmanager
def continuous_writes(cluster: LocalCluster) -> Iterator[list[str]]:
    """Create configs continuously, and yield the list of acknowledged names."""
    rows = [row for row in cluster.processes() if row["kind"] == "manager"]
    acknowledged: list[str] = []
    is_over = threading.Event()

    def write() -> None:
        with sync.connect([str(row["address"]) for row in rows], identity=cluster.identity) as sdk:
            while not is_over.wait(PAUSE_S):
                name = f"kept-{len(acknowledged)}"
                sdk.configs.create(ConfigSpec(name=name, data=b"x" * 500))
                acknowledged.append(name)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield acknowledged
    finally:
        is_over.set()
        writer.join()


def test_restored_cluster_has_all_writes_acknowledged_before_backup(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    passphrase = tmp_path / "passphrase"
    passphrase.write_text(f"{PASSPHRASE}\n")
    passphrase_flags = ("--key-file", str(passphrase))
    file, copy = tmp_path / "skep.backup", LocalCluster(tmp_path / "copy")
    cluster.skep("node", "update", "--label-add", "disk=ssd", "w2")
    with continuous_writes(cluster) as acknowledged:
        eventually(lambda: len(acknowledged) >= BEFORE, STARTED_S, "enough writes are acknowledged")
        before = set(acknowledged)
        cluster.skep("cluster", "export", str(file), *passphrase_flags)
    assert b"kept-0" not in file.read_bytes()
    try:
        copy.skep(
            "cluster", "restore", str(file), *passphrase_flags, "--workers", "2", within_s=STARTED_S
        )
        assert before <= {str(row["name"]) for row in copy.rows("config", "ls")}
        assert '"disk": "ssd"' in copy.skep("node", "inspect", "w2")
        eventually(
            lambda: [len(copy.running(name)) for name in (WEB, CLOCK)] == [3, 2],
            STARTED_S,
            "all services run",
        )
    finally:
        copy.down()
        cluster.skep("node", "update", "--label-rm", "disk", "w2")
        # A slower backup leaves more configs, so remove them in batches to stay within the
        # deadline.
        for start in range(0, len(acknowledged), REMOVED_AT_ONCE):
            cluster.skep("config", "rm", *acknowledged[start : start + REMOVED_AT_ONCE])


def test_restore_with_config_bootstraps_first_manager(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    file, config = tmp_path / "skep.backup", write_config(tmp_path)
    cluster.skep("cluster", "export", "--unencrypted", str(file))
    output = cluster.skep("cluster", "restore", str(file), "--config", str(config))
    assert "start this manager" in output
    with lone_manager(config) as sdk:
        assert {view.service.name for view in sdk.services.list()} == {
            f"demo_{WEB}",
            f"demo_{CLOCK}",
        }


def test_corrupt_backup_is_rejected_and_creates_no_cluster(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    file, copy = tmp_path / "skep.backup", LocalCluster(tmp_path / "copy")
    file.write_text("precious")
    rejected = cluster.run("cluster", "export", str(file))
    assert "use --key-file or --unencrypted" in rejected.stderr
    rejected = cluster.run("cluster", "export", "--unencrypted", str(file))
    assert "already exists; choose another file or use --overwrite" in rejected.stderr
    assert file.read_text() == "precious"
    cluster.skep("cluster", "export", "--unencrypted", "--overwrite", str(file))
    assert "backup is valid" in cluster.skep("cluster", "restore", "--dry-run", str(file))
    content = file.read_bytes()
    middle = len(content) // 2
    flipped = content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1 :]
    for data, pattern in ((flipped, "corrupt"), (content[:middle], "truncated")):
        file.write_bytes(data)
        for flags in (("--dry-run",), ()):
            result = copy.run("cluster", "restore", *flags, str(file))
            assert result.returncode != 0
            assert re.search(pattern, result.stderr), result.stderr
    assert not copy.home.exists()
