"""Retained copies and the reserve of a disk, on real clusters and small file systems."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shutil
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from skep.client import OperationFailed
from tests.backups.node import mounted
from tests.backups.postgres import DATABASE, load_image
from tests.backups.stacks import ORDERS, WITHIN_S, Shop
from tests.compose.cluster import Cluster
from tests.support.local_cluster import LocalCluster, eventually

MIB = 1 << 20


def find_command(output: str, prefix: str, index: int = 0) -> list[str]:
    """Return a command for a retained copy, as it was printed."""
    return str(re.findall(f"skep ({prefix} .*--retained \\S+)", output)[index]).split()


def run(cluster: LocalCluster, *words: str, code: int = 0) -> str:
    result = cluster.run(*words, within_s=WITHIN_S)
    assert result.returncode == code, result.stderr
    return result.stderr


def write_archive(path: Path, content: bytes) -> None:
    with tarfile.open(path, "w") as archive:
        entry = tarfile.TarInfo("orders")
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))


@contextlib.contextmanager
def live_writer(disk: Path) -> Iterator[None]:
    """Keep writing 4 MiB to a disk, and raise on exit if that has ever failed."""
    stopped = threading.Event()

    def write() -> None:
        while not stopped.wait(0.01):
            (disk / "live").write_bytes(bytes(4 * MIB))
            (disk / "live").unlink()

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writing.result()


def test_imports_and_moves_can_be_undone(cluster: LocalCluster, tmp_path: Path) -> None:
    shop = Shop(cluster, tmp_path, stop=True)
    shop.shell(f"echo first > {ORDERS}")
    write_archive(shop.file, b"second")
    output = shop.transfer("import")
    assert shop.shell(f"cat {ORDERS}; ls -A /srv/data") == "secondorders"
    output = run(cluster, *find_command(output, "backup restore"), "-y")
    assert shop.shell(f"cat {ORDERS}") == "first"
    second = find_command(output, "backup restore")

    source = shop.task()["node"]
    target = next(node["name"] for node in cluster.workers() if node["name"] != source)
    output = run(cluster, "volume", "move", shop.volume, target)
    shop.shell(f"echo third > {ORDERS}")
    run(cluster, *find_command(output, "backup restore"), "-y")
    assert (shop.task()["node"], shop.shell(f"cat {ORDERS}")) == (target, "first")

    shop.shell(f"echo fourth > {ORDERS}")
    output = run(cluster, "volume", "move", shop.volume, source, "--overwrite")
    run(cluster, *find_command(output, "volume rm", 1), "-f")
    shop.transfer("export", "--overwrite", *find_command(output, "volume rm")[-2:])
    assert b"first" in shop.file.read_bytes()

    def list_contents() -> list[str]:
        return sorted(path.read_text().strip() for path in cluster.home.rglob("orders"))

    assert list_contents() == ["first", "fourth", "second", "third"]
    run(cluster, *find_command(output, "volume rm"), "-f")
    assert list_contents() == ["fourth", "second", "third"]
    shutil.rmtree(next(cluster.home.rglob(f"_kept-{second[-1]}*")))
    assert re.search("no longer exists|no retained copy", cluster.run(*second, "-y").stderr)
    eventually(lambda: second[-1] not in cluster.skep("volume", "ls"), WITHIN_S)
    assert shop.shell(f"cat {ORDERS}") == "fourth"
    run(cluster, "stack", "rm", "--volumes", "--force", shop.name)
    assert list_contents() == []


def test_data_work_stops_at_the_reserve(cluster: LocalCluster, tmp_path: Path) -> None:
    endless = "while :; do head -c 2000000 /dev/zero >> /srv/data/index; sleep 0.02; done"
    with mounted(tmp_path / "disk", "-t", "tmpfs", "-o", "size=200m", "skep-test") as disk:
        (volume := disk / "volume").mkdir()
        (volume / "orders").write_bytes(current := os.urandom(MIB) * 70)
        options = {"type": "none", "o": "bind", "device": str(volume)}
        cluster.sdk.volumes.create(f"shop{len(cluster.sdk.stacks.list())}_data", options=options)
        shop = Shop(cluster, tmp_path, dump="echo dump", restore=f"cat; {endless}")
        shop.transfer("export")
        run(cluster, "stop", "-p", shop.name)
        with live_writer(disk):
            assert "loading the dump was stopped" in shop.transfer("import", code=5)
            write_archive(shop.file, imported := os.urandom(MIB) * 120)
            assert "pass --no-retain" in shop.transfer("import", code=5)
            with pytest.raises(OperationFailed, match="not enough space"):
                cluster.sdk.volumes.import_(shop.volume, read_chunks(shop.file))
            assert (volume / "orders").read_bytes() == current
            assert shutil.disk_usage(disk).used < 80 * MIB

            write_archive(shop.file, bytes(195 * MIB))
            assert "would not fit even" in shop.transfer("import", "--no-retain", code=5)
            assert (volume / "orders").read_bytes() == current
            shop.file.write_bytes(b"SELECT 1;\n" * 12 * MIB)
            error = shop.transfer("import", "--no-retain", code=5)
            assert (volume / "orders").read_bytes() == current
            assert "not a tar archive" in error
            assert "has its previous data" in error
            write_archive(shop.file, imported)
            shop.transfer("import", "--no-retain")
        assert (volume / "orders").read_bytes() == imported
        write_archive(shop.file, b"")
        shop.transfer("import", "--no-retain")
        assert shutil.disk_usage(disk).used < MIB


def read_chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(MIB // 4):
            yield chunk


def test_dump_of_the_wrong_database_can_be_undone_even_after_a_prune(machines: Cluster) -> None:
    load_image(machines)
    dump = {"dump": "pg_dump -U postgres postgres", "restore": "psql -U postgres"}
    database = {
        **{key: value for key, value in DATABASE.items() if key != "entrypoint"},
        "volumes": ["data:/var/lib/postgresql/data"],
        "environment": {"POSTGRES_PASSWORD": "secret", "POSTGRES_DB": "shop"},
        "x-backup": dump,
    }
    stack = {"services": {"db": database}, "volumes": {"data": {}}}
    project = machines.project("shop", {"compose.yml": json.dumps(stack)})
    project.skep("deploy")

    def query(sql: str) -> str:
        psql = ("psql", "-U", "postgres", "-Atc", sql, "shop")
        return project.skep("exec", "shop_db.1", "--", *psql).strip()

    query("create table orders as select generate_series(1, 5000) as id")
    project.skep("backup", "run", "shop")
    output = project.skep("backup", "restore", "shop_data", "-y")
    assert query("select to_regclass('orders')") == ""

    name = project.rows("service", "ps", "shop_db")[0]["node"]
    node = next(node for node in machines.nodes if node.name == name)
    project.skep("service", "scale", "shop_db=0")
    # Docker keeps the volume of a container that the agent is still removing.
    users = ("docker", "ps", "--all", "--quiet", "--filter=volume=shop_data")
    eventually(lambda: not node.run(*users).stdout, WITHIN_S)
    node.execute("docker", "system", "prune", "--volumes", "--force")
    assert b"shop_data" not in node.run("docker", "volume", "ls").stdout
    eventually(lambda: "missing on" in project.skep("volume", "ls"), WITHIN_S)
    command = find_command(output, "backup restore")
    assert " ".join(command) in project.run("volume", "recover", "shop_db").stdout
    project.skep(*command, "-y")
    project.skep("service", "scale", "shop_db=1")
    assert query("select count(*) from orders") == "5000"

    project.skep("backup", "restore", "shop_data", "-y")
    project.skep("stack", "rm", "--volumes", "--force", "shop")
    root = node.run("docker", "info", "--format", "{{.DockerRootDir}}").stdout.decode().strip()
    assert node.run("ls", "-A", f"{root}/skep-retained").stdout == b""
