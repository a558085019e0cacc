"""Exports and imports with `dump` and `stop`, on real clusters."""

from __future__ import annotations

import gzip
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from skep.client import OperationFailed
from skep.domain import dumpfile
from skep.domain.rows.operations import OperationKind, OperationPhase
from tests.backups.conftest import MakeCluster
from tests.backups.stacks import ORDERS, WITHIN_S, Shop
from tests.support.local_cluster import LocalCluster, eventually

DUMP = {"dump": f"cat {ORDERS}", "restore": f"cat > {ORDERS}"}
HOOKS = {name: f"echo {name} >> /srv/data/hooks" for name in ("before", "after")}


def test_dump_is_exported_and_loaded(cluster: LocalCluster, tmp_path: Path) -> None:
    shop = Shop(cluster, tmp_path, **DUMP, **HOOKS)
    digest = shop.shell(f"head -c 5000000 /dev/urandom > {ORDERS}; sha256sum {ORDERS}")
    task_id = shop.task()["id"]
    assert f"as a dump of {shop.service}" in shop.transfer("export")
    assert (shop.task()["id"], shop.shell("cat /srv/data/hooks")) == (task_id, "before\nafter")
    dump = shop.file.read_bytes()
    assert dump.startswith(dumpfile.HEADER)

    shop.shell(f"echo current > {ORDERS}")
    shop.file.write_bytes(dump[:-1000])
    assert "the dump is truncated" in shop.transfer("import", code=5)
    assert shop.shell(f"cat {ORDERS}") == "current"
    shop.file.write_bytes(dump)
    shop.transfer("import")
    assert shop.shell(f"sha256sum {ORDERS}; ls /srv/data | grep hooks || true") == digest

    shop.shell(f"mv {ORDERS} /srv/data/moved")
    assert "No such file" in shop.transfer("export", "--overwrite", code=5)
    assert shop.file.read_bytes() == dump
    cluster.skep("stop", "-p", shop.name, within_s=WITHIN_S)
    assert "use --raw" in shop.transfer("export", "--overwrite", code=5)
    assert "as a tar archive" in shop.transfer("export", "--overwrite", "--raw")
    assert "./moved" in shop.list_files()


def test_stop_applies_to_export_and_import(cluster: LocalCluster, tmp_path: Path) -> None:
    shop = Shop(cluster, tmp_path, stop=True, **HOOKS)
    shop.shell(f"echo saved > {ORDERS}")
    assert "inconsistent" not in shop.transfer("export")
    assert "./clean" in shop.list_files()
    assert shop.shell(f"echo current > {ORDERS}; cat /srv/data/hooks") == "before\nafter"
    shop.transfer("import")
    assert shop.shell(f"cat {ORDERS} /srv/data/hooks") == "saved\nbefore"


@pytest.mark.parametrize("ending", ["closed", "canceled"])
def test_abandoned_export_restarts_the_service(
    cluster: LocalCluster, tmp_path: Path, ending: str
) -> None:
    shop, operations = Shop(cluster, tmp_path, stop=True, **HOOKS), cluster.sdk.operations
    shop.shell(f"head -c 300000000 /dev/zero > {ORDERS}")
    chunks = cluster.sdk.volumes.export(shop.volume)
    next(chunks)
    (export,) = (row for row in operations.list() if row.kind is OperationKind.EXPORT)
    assert not cluster.running(shop.service)
    if ending == "canceled":
        operations.cancel(export.id)
        with pytest.raises(OperationFailed, match="canceled by"):
            sum(map(len, chunks))
    chunks.close()
    eventually(lambda: operations.get(export.id).is_finished, WITHIN_S)
    outcome = OperationPhase.CANCELED if ending == "canceled" else OperationPhase.FAILED
    assert operations.get(export.id).phase is outcome
    assert shop.shell(f"rm {ORDERS}; cat /srv/data/hooks") == "before\nafter"


def test_import_ends_while_its_input_is_idle(cluster: LocalCluster, tmp_path: Path) -> None:
    shop, operations = Shop(cluster, tmp_path, stop=True), cluster.sdk.operations
    shop.shell(f"echo current > {ORDERS}")
    shop.transfer("export")
    archive, task_id = shop.file.read_bytes(), shop.task()["id"]
    shop.file.write_bytes(gzip.compress(archive))
    assert "is compressed" in shop.transfer("import", code=2)
    assert shop.task()["id"] == task_id
    shop.file.unlink()
    os.mkfifo(shop.file)
    with ThreadPoolExecutor() as pool:
        command = pool.submit(shop.transfer, "import", code=5)
        with shop.file.open("wb", buffering=0) as pipe:
            pipe.write(archive[:1024])
            phase = OperationPhase.STAGING
            (row,) = eventually(
                lambda: [r for r in operations.list() if r.phase is phase], WITHIN_S
            )
            operations.cancel(row.id)
            assert "canceled by" in command.result(WITHIN_S)
    assert shop.shell(f"cat {ORDERS}") == "current"


def test_dump_replaces_a_lost_volume(make_cluster: MakeCluster, tmp_path: Path) -> None:
    shop = Shop(make_cluster(workers=2), tmp_path, **DUMP)
    shop.shell(f"echo saved > {ORDERS}")
    shop.transfer("export")
    node = shop.task()["node"]
    shop.cluster.kill(node)
    shop.cluster.skep("node", "rm", "--force", node, within_s=WITHIN_S)
    shop.transfer("import")
    assert shop.shell(f"cat {ORDERS}") == "saved"
