"""A real PostgreSQL server that shares a volume with uploads, using the documented commands."""

from __future__ import annotations

import json
import tarfile

from tests.backups.postgres import DATABASE, load_image
from tests.compose.cluster import Cluster
from tests.support.documented_dumps import read_commands

COMMANDS = read_commands("restore-backups.md")


def test_merged_relative_mounts_with_the_documented_commands(machines: Cluster) -> None:
    load_image(machines)
    database = {
        "image": "postgres:17",
        "volumes": ["./data/pg:/var/lib/postgresql/data", "logs:/logs"],
        "environment": {"POSTGRES_PASSWORD": "x", "POSTGRES_USER": "Shop-1", "POSTGRES_DB": "shop"},
        "healthcheck": DATABASE["healthcheck"],
        "deploy": DATABASE["deploy"],
        "x-backup": {
            **COMMANDS,
            "restore": f"touch /logs/loaded\n{COMMANDS['restore']}",
            "volumes": ["/var/lib/postgresql/data"],
        },
    }
    web = {
        "image": "postgres:17",
        "entrypoint": ["sleep", "infinity"],
        "stop_signal": "SIGKILL",
        "volumes": ["./data:/srv", "cache:/etc/nginx"],
    }
    stack = {"services": {"db": database, "web": web}, "volumes": {"logs": {}, "cache": {}}}
    project = machines.project("store", {"compose.yml": json.dumps(stack), "data/seed": "seed"})
    project.skep("deploy")

    def query(sql: str, name: str = "shop") -> str:
        psql = ("psql", "-U", "Shop-1", "-Atc", sql, name)
        return project.skep("exec", "store_db.1", "--", *psql).strip()

    def shell(line: str, service: str = "web") -> str:
        return project.skep("exec", f"store_{service}.1", "--", "sh", "-ec", line).strip()

    def check_data() -> None:
        assert query("select count(*) from orders") == "5000"
        assert query("select tableowner from pg_tables where tablename = 'x'", "bi") == "analyst"
        files = shell("cd /srv; find . -path ./pg -prune -o -type f -print; cat upload")
        assert files.split() == ["./upload", "photo"]
        assert shell("ls /logs", "db") == ""

    query("create table orders as select generate_series(1, 5000) as id; create role analyst")
    query("create database bi")
    query("create table x (); alter table x owner to analyst", "bi")
    shell("echo photo > /srv/upload; rm -r /srv/seed /etc/nginx/*")
    project.skep("backup", "run", "store_cache")
    project.skep("backup", "run", "store_db")
    (good,) = (row for row in project.rows("backup", "ls") if row["kind"] == "mixed")
    volume = good["volume"]
    assert good["size_bytes"] < 1_000_000
    assert "passed the check" in project.skep("backup", "verify", volume)

    # This row violates its constraint when it is loaded.
    query("drop table orders; create table t as select 'bad' as a")
    query("alter table t add check (a <> 'bad') not valid")
    query("update pg_constraint set convalidated = true where conname = 't_a_check'")
    shell("echo later > /srv/upload; touch /srv/extra")
    assert "suspect" in project.skep("backup", "run", volume)
    output = project.skep("backup", "restore", volume, "-y", codes=(5,))
    assert "violates check constraint" in output
    assert f"the last good backup, {good['id']}, is pinned" in output
    project.skep("service", "wait", "store_db")
    assert query("select a from t") == "bad"

    project.skep("backup", "restore", volume, "-y", "--backup", good["id"])
    check_data()

    assert "only part of the volume" in project.skep("volume", "export", volume, "all.tar")
    with tarfile.open(project.path / "all.tar") as archive:
        assert {"./upload", "./pg/PG_VERSION"} <= set(archive.getnames())

    name = project.rows("service", "ps", "store_db")[0]["node"]
    project.skep("node", "rm", "--force", name)
    project.skep("volume", "recover", "store_db", "--backup", good["id"], "--allow-empty", "-y")
    check_data()
    assert shell("ls /etc/nginx") == "", "the image has populated a restored volume"


def test_dump_that_is_assigned_to_the_wrong_mount(machines: Cluster) -> None:
    load_image(machines)
    data = "/var/lib/postgresql/data"
    project = machines.project("wrong", {})

    def deploy(selected: str) -> None:
        restore = f"echo loading > /logs/log\n{COMMANDS['restore']}"
        database = {
            "image": "postgres:17",
            "volumes": ["data:/var/lib/postgresql", "logs:/logs"],
            "environment": {"POSTGRES_PASSWORD": "x"},
            "healthcheck": DATABASE["healthcheck"],
            "deploy": DATABASE["deploy"],
            "x-backup": {**COMMANDS, "restore": restore, "volumes": [selected]},
        }
        stack = {"services": {"db": database}, "volumes": {"data": {}, "logs": {}}}
        project.write({"compose.yml": json.dumps(stack)})
        project.skep("deploy")

    def query(sql: str) -> str:
        psql = ("psql", "-U", "postgres", "-Atc", sql)
        return project.skep("exec", "wrong_db.1", "--", *psql).strip()

    # The image declares a volume below the selected mount.
    deploy("data")
    query("create table orders as select generate_series(1, 50000) as id")
    assert f"set x-backup.volumes to [{data}]" in project.skep("backup", "run", "wrong_data")
    deploy(data)
    (volume,) = (row["name"] for row in project.rows("volume", "ls") if "wrong_db_" in row["name"])
    project.skep("backup", "run", volume)
    query("delete from orders")
    project.skep("backup", "restore", volume, "-y")
    assert query("select count(*) from orders") == "50000"

    # The selected mount receives only a log.
    deploy("logs")
    project.skep("exec", "wrong_db.1", "--", "sh", "-c", "echo earlier > /logs/log")
    project.skep("backup", "run", "wrong_logs")
    output = project.skep("backup", "restore", "wrong_logs", "-y", codes=(5,))
    assert data in output.partition("was written to")[2]
    project.skep("service", "wait", "wrong_db")
    assert project.skep("exec", "wrong_db.1", "--", "cat", "/logs/log").strip() == "earlier"
