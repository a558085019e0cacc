"""Restores dumps and files of a real PostgreSQL server that runs in a container, as a deployer."""

from __future__ import annotations

import json

from tests.backups.postgres import DATABASE, load_image
from tests.compose.cluster import Cluster
from tests.support.local_cluster import eventually

WITHIN_S = 180.0


def test_postgres_in_an_anonymous_volume(machines: Cluster) -> None:
    load_image(machines)
    machines.add_user("anna", "--role", "deployer", "--stack", "shop")
    project = machines.project("shop", {"compose.yml": json.dumps({"services": {"db": DATABASE}})})
    project.skep("context", "use", "anna")
    project.skep("deploy")
    execute = ("exec", "shop_db.1", "--")
    eventually(lambda: not project.run(*execute, "pg_isready", "-h", "db").returncode, WITHIN_S)

    def query(sql: str) -> str:
        return project.skep(*execute, "psql", "-U", "postgres", "-Atc", sql).strip()

    query("create table orders as select generate_series(1, 50000) as id")
    (volume,) = (row["name"] for row in project.rows("volume", "ls"))
    project.skep("backup", "run", "shop")
    query("delete from orders")

    assert "passed the check" in project.skep("backup", "verify", volume)
    check = ("--check", "echo interfaces: $(ls /sys/class/net); pg_isready -h db")
    output = project.skep("backup", "verify", volume, *check, codes=(5,))
    assert "no response" in output
    assert "eth" not in output.partition("interfaces:")[2].splitlines()[0]
    assert query("select count(*) from orders") == "0"

    project.skep("backup", "restore", volume, "-y")
    assert query("select count(*) from orders") == "50000"
    for node in machines.nodes:
        assert b"_verify-" not in node.run("docker", "volume", "ls").stdout

    name = project.rows("service", "ps", "shop_db")[0]["node"]
    next(node for node in machines.nodes if node.name == name).power_off()
    why = ("why", "shop_db")
    eventually(lambda: "skep volume recover" in project.run(*why).stdout, WITHIN_S)
    project.skep("volume", "recover", "shop_db", "--latest", "-y")
    assert query("select count(*) from orders") == "50000"

    files = {**DATABASE, "x-backup": {"stop": True}}
    project.write({"compose.yml": json.dumps({"services": {"db": files}})})
    project.skep("deploy")
    project.skep("backup", "run", "shop")
    project.skep("backup", "verify", volume, "--check", "pg_controldata | grep 'shut down'")
    project.skep("service", "wait", "shop_db")
    query("drop table orders")
    project.skep("backup", "restore", volume, "-y")
    assert query("select count(*) from orders") == "50000"
