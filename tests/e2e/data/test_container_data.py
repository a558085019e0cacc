"""Data in anonymous volumes and bind mounts survives ordinary commands.

Each node has a separate Docker engine, so a task that moved to another node would lose its data.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.cli.context import userfile
from skep.client import PermissionDenied, sync
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.users import UserRole
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import Port, ServiceSpec
from skep.identity import certificates, credentials_file
from tests.e2e.container_site import IMAGE, WITHIN_S, Site, site
from tests.support.commands import Commands
from tests.support.local_cluster import eventually

__all__ = ["site"]

ACCEPT = "--accept-new-storage"


def test_a_single_replica_keeps_its_anonymous_volumes(site: Site) -> None:
    file = "services: {NAME: {COMMON, volumes: [/extra], environment: [V=1], deploy: {QUICK}}}"
    notes = site.deployed("shop", file.replace("NAME", "db"))
    assert "shop_db: anonymous volumes (/data, /extra) are retained" in notes
    site.inside("shop_db.1", "echo image >/data/file; echo spec >/extra/file")
    home, read = site.node_of("shop_db"), "cat /data/file /extra/file"
    assert site.skep("volume", "ls", "-q").split() == site.engine_volumes()

    site.deployed("shop", file.replace("NAME", "db").replace("V=1", "V=2"))
    assert site.inside("shop_db.1", f"echo $V; {read}") == "2\nimage\nspec\n"
    for replicas, code in ((0, 0), (2, 5), (1, 0)):
        result = site.cluster.run("service", "scale", f"shop_db={replicas}", within_s=WITHIN_S)
        assert result.returncode == code, result.stderr
    assert site.inside("shop_db.1", read) == "image\nspec\n"
    drained = site.cluster.run("node", "update", "--availability", "drain", "--wait", home)
    assert f"shop_db.1 is down until {home} is active again" in drained.stderr
    assert site.cluster.running("shop_db") == []
    site.skep("node", "update", "--availability", "active", home)

    rejected = site.deploy("shop", file.replace("NAME", "postgres"))
    assert (rejected.returncode, "deploy with --prune" in rejected.stderr) == (5, True)
    notes = site.deployed("shop", file.replace("NAME", "postgres"), "--prune")
    assert "shop_postgres takes over the data from shop_db" in notes
    site.skep("stack", "rm", "shop")
    site.deployed("shop", file.replace("NAME", "postgres"))
    assert site.inside("shop_postgres.1", read) == "image\nspec\n"
    site.remove("shop")


def test_remedies_for_a_second_writer_keep_the_data(site: Site) -> None:
    def deploy(mount: str, replicas: int, name: str = "one_data") -> str:
        placement = "placement: {constraints: ['node.hostname == w1']}"
        settings = f"volumes: ['{mount}'], deploy: {{replicas: {replicas}, {placement}, QUICK}}"
        volumes = f"volumes: {{data: {{name: '{name}'}}}}"
        return site.deployed("one", f"services: {{db: {{COMMON, {settings}}}}}\n{volumes}", ACCEPT)

    deploy("data:/data", 1)
    site.inside("one_db.1", "echo kept >/data/file")
    rejected = site.cluster.run("service", "scale", "one_db=2")
    assert (rejected.returncode, "single-writer storage" in rejected.stderr) == (5, True)
    assert len(site.cluster.running("one_db")) == 1

    deploy("data:/data:ro", 2)
    assert site.inside("one_db.2", "cat /data/file") == "kept\n"
    notes = deploy("data:/data", 2, "one_data-{{.Task.Slot}}")
    assert "stays in volume one_data on w1; to get it back, mount one_data at /data" in notes
    site.inside("one_db.1", "touch /data/own")
    assert site.inside("one_db.2", "ls /data") == ""
    deploy("data:/data", 1)
    site.skep("service", "update", "--update-order", "start-first", "--replicas", "2", "one_db")
    assert site.inside("one_db.2", "cat /data/file") == "kept\n"
    unmount = ("service", "update", "--detach", "--mount-rm", "/data", "one_db")
    for flags, status in (((), 2), ((ACCEPT,), 0)):
        updated = site.cluster.run(*unmount, *flags)
        assert "stays in volume one_data on w1" in updated.stderr
        assert updated.returncode == status
    site.remove("one")


def test_remedies_for_an_anonymous_volume_keep_the_data(site: Site) -> None:
    file = "services: {db: {COMMON, KEYS, deploy: {replicas: COUNT, QUICK}}}"
    site.deployed("two", file.replace("KEYS, ", "").replace("COUNT", "1"))
    site.inside("two_db.1", "echo kept >/data/file")
    [volume] = site.engine_volumes()
    rejected = site.deploy("two", file.replace("KEYS, ", "").replace("COUNT", "2"))
    assert "set 'x-scratch-volumes: true'" in rejected.stderr
    scratch = file.replace("KEYS", "x-scratch-volumes: true").replace("COUNT", "2")
    assert ACCEPT in site.deploy("two", scratch).stderr
    assert site.inside("two_db.1", "cat /data/file") == "kept\n"
    assert f"stays in volume {volume}" in site.deployed("two", scratch, ACCEPT)
    named = file.replace("KEYS", f"volumes: ['{volume}:/data']").replace("COUNT", "1")
    site.deployed("two", f"{named}\nvolumes: {{{volume}: {{external: true}}}}")
    [task] = site.cluster.running("two_db")
    assert site.inside(str(task["id"]), "cat /data/file") == "kept\n"
    site.skep("stack", "rm", "two")
    site.skep("volume", "rm", "--force", volume)
    assert not site.engine_volumes()


def test_scratch_volumes_are_retained_once_a_single_replica_is_left(site: Site) -> None:
    """The engine named these volumes."""
    notes = site.deployed("cache", "services: {kv: {COMMON, deploy: {replicas: 2, QUICK}}}")
    assert "cache_kv: anonymous volumes (/data) are scratch space" in notes
    assert (site.skep("volume", "ls", "-q"), len(site.engine_volumes())) == ("", 2)
    site.skep("service", "scale", "cache_kv=1")
    eventually(lambda: len(site.engine_volumes()) == 1, WITHIN_S, "the scratch volume is deleted")
    [task] = site.cluster.running("cache_kv")
    site.inside(str(task["id"]), "echo kept >/data/file")
    for replicas in (0, 1):
        site.skep("service", "scale", f"cache_kv={replicas}")
    assert site.inside("cache_kv.1", "cat /data/file") == "kept\n"
    assert site.skep("volume", "ls", "-q").split() == site.engine_volumes()

    notes = site.deployed(
        "cache", "services: {kv: {COMMON, tmpfs: /data, deploy: {QUICK}}}", ACCEPT
    )
    assert "still contains data from cache_kv at /data, but no task mounts it" in notes
    site.remove("cache")


def test_a_writable_bind_mount_pins_its_task(site: Site, tmp_path: Path) -> None:
    file = f"services: {{db: {{COMMON, volumes: ['{tmp_path}:/data'], deploy: {{QUICK}}}}}}"
    assert f"stays on the node that has its data in {tmp_path}" in site.deployed("pg", file)
    home = site.node_of("pg_db")
    # Without pinning, the next task would be scheduled on the less loaded node.
    here = ("--constraint", f"node.hostname=={home}", "--stop-grace-period", "0s")
    create = ("service", "create", "-d", "--name", "load", "--replicas", "2", *here)
    site.skep(*create, IMAGE, "--", "sleep", "10000")
    site.skep("service", "update", "--force", "pg_db")
    assert site.node_of("pg_db") == home
    site.skep("service", "rm", "load")
    (tmp_path / "file").write_text("kept")
    site.remove("pg")
    assert site.skep("volume", "ls", "-q") == ""
    assert site.skep("volume", "ls", "-q", "--all") == f"{tmp_path}\n"
    site.skep("volume", "rm", str(tmp_path))
    assert (tmp_path / "file").read_text() == "kept"


def test_templated_and_bind_backed_volumes_pin_their_tasks(site: Site, tmp_path: Path) -> None:
    file = """
        services:
          cache: {COMMON, volumes: ["own:/data"], deploy: {QUICK}}
          NAME: {COMMON, volumes: ["NAME:/data"], deploy: {QUICK}}
        volumes:
          own: {name: "erp_{{.Node.Hostname}}"}
          NAME: {driver_opts: {type: none, o: bind, device: DEVICE}}
    """.replace("DEVICE", str(tmp_path))
    site.deployed("erp", file.replace("NAME", "db"))
    homes = site.node_of("erp_cache"), site.node_of("erp_db")
    assert site.skep("volume", "ls", "-q").split() == ["erp_db", f"erp_{homes[0]}"]
    rejected = site.deploy("erp", file.replace("NAME", "pg"))
    assert (rejected.returncode, f"takes over {tmp_path}" in rejected.stderr) == (5, True)
    site.deployed("erp", file.replace("NAME", "pg"), "--prune")
    site.skep("service", "update", "--force", "erp_cache")
    assert (site.node_of("erp_cache"), site.node_of("erp_pg")) == homes
    site.remove("erp")


def test_all_replicas_see_the_files_that_a_job_has_written(site: Site) -> None:
    file = f"""
        services:
          fill:
            image: {IMAGE}
            command: [sh, -c, echo hello >/data/conf]
            volumes: ["conf:/data"]
          web:
            {{COMMON, volumes: ["conf:/data:ro"],
              depends_on: {{fill: {{condition: service_completed_successfully}}}},
              deploy: {{replicas: 2, placement: {{constraints: [node.hostname==w2]}}}}}}
        volumes: {{conf: }}
    """
    assert "app_fill, app_web share app_conf" in site.deployed("app", file)
    assert [site.inside(f"app_web.{slot}", "cat /data/conf") for slot in (1, 2)] == ["hello\n"] * 2
    site.remove("app")


def test_pre_start_warns_about_anonymous_volumes_and_stays_removed_after_rollback(
    site: Site,
) -> None:
    file = "services: {db: {COMMON, STEP deploy: {QUICK}}}"
    notes = site.deployed("crm", file.replace("STEP", "pre_start: [{command: ['true']}],"))
    assert "crm_db: pre_start cannot access anonymous volumes (/data)" in notes
    site.deployed("crm", file.replace("STEP", ""))
    site.skep("rollback", "--force", "-p", "crm")
    assert len(site.cluster.running("crm_db")) == 1
    site.remove("crm")


def test_deployer_cannot_reach_host_directory_through_existing_volume(site: Site) -> None:
    """The volume is created directly in the engine, so the managers do not know its options."""
    host = site.directory / "host"
    host.mkdir()
    (host / "canary").write_text("canary")
    options = {"type": "none", "o": "bind", "device": str(host)}
    # Another test removes one of the nodes.
    node = min(site.engines.keys() & {row.name for row in site.cluster.sdk.nodes.list()})
    engine = site.engines[node]
    engine.call("POST", "/volumes/create", {"Name": "own_host", "DriverOpts": options})
    site.deployed(
        "own",
        """
        services:
          agent:
            {COMMON, volumes: ["own_host:/data"],
             deploy: {QUICK, placement: {constraints: [node.hostname == NODE]}}}
        volumes: {own_host: {external: true}}
        """.replace("NODE", node),
    )
    assert site.inside("own_agent.1", "cat /data/canary") == "canary"
    key = certificates.new_key()
    user = site.cluster.sdk.users.create(
        "anna", UserRole.DEPLOYER, certificates.public_key(key), stacks=("own*",)
    )
    addresses = site.cluster._plan()[1].control_addresses()
    identity = site.directory / "anna"
    userfile.install_identity(
        identity, credentials_file.from_issued(addresses, user.to_issued_identity(), key)
    )
    variables = {"SKEP_ADDRESS": ",".join(addresses), "SKEP_IDENTITY": str(identity)}
    as_anna = Commands(site.cluster.environ | variables).run
    # The node has reported what backs the volume.
    rejection = "only admins may use"
    assert rejection in as_anna("exec", "own_agent.1", "--", "touch", "/data/marker").stderr
    archive = site.directory / "own.tar"
    assert rejection in as_anna("volume", "export", "own_host", str(archive)).stderr
    admins = site.cluster.sdk.services.get("own_agent").service.spec

    def with_run(**fields: object) -> ServiceSpec:
        return replace(admins, task=replace(admins.task, run=replace(admins.task.run, **fields)))

    touch = ("touch", "/data/marker")
    with sync.connect(addresses, identity=str(identity)) as anna:
        assert rejection in as_anna("service", "update", "--force", "own_agent").stderr
        hooked = with_run(pre_stop=(Hook(command=touch),), stop_grace_ns=5 * SECOND_NS)
        for changed in (hooked, replace(admins, ports=(Port(target=80),))):
            with pytest.raises(PermissionDenied, match=rejection):
                anna.services.update("own_agent", changed)
        assert rejection in as_anna("service", "scale", "own_agent=0").stderr
        labels = (("com.docker.stack.namespace", "own"),)
        with pytest.raises(PermissionDenied, match=rejection):
            anna.services.create(replace(with_run(args=touch), name="own_probe", labels=labels))
    assert [path.name for path in host.iterdir()] == ["canary"]

    assert rejection in as_anna("stack", "rm", "--volumes", "--force", "own").stderr
    site.skep("stack", "rm", "--volumes", "--force", "own")
    nodes = site.cluster.sdk.nodes
    eventually(lambda: not any(node.removed_volumes for node in nodes.list()), WITHIN_S)
    assert "own_host" in site.engine_volumes()
    engine.clear()


def test_lost_volume_is_restored_only_from_existing_data(site: Site) -> None:
    """This test removes a node, so it must run last."""
    site.deployed("bank", "services: {db: {COMMON, deploy: {QUICK}}}")
    site.inside("bank_db.1", "echo money >/data/file")
    [volume] = (name for name in site.skep("volume", "ls", "-q").split() if "bank" in name)
    home = site.node_of("bank_db")
    [other_node], archive = site.engines.keys() - {home}, str(site.directory / "bank.tar")
    site.skep("volume", "export", volume, archive)
    site.skep("node", "rm", "--force", home)
    rejected = site.cluster.run("volume", "recover", volume, "--existing", "--node", other_node)
    assert (rejected.returncode, "has no files" in rejected.stderr) == (5, True)
    assert site.cluster.running("bank_db") == []
    site.skep("volume", "import", volume, archive)
    site.skep("service", "wait", "bank_db")
    assert site.inside("bank_db.1", "cat /data/file") == "money\n"
