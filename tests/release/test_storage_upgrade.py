"""A cluster with every kind of storage keeps its data and its backups through an upgrade.

The machines run the source of each release. The manager n2 has most of the data, and is upgraded
first. The manager n1 follows, and the worker n3 comes last.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from skep import __version__
from skep.domain.project import volume_name
from tests.compose.cluster import Cluster, Project, install, shell
from tests.support import baseline, forked, storing
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import ROOT, eventually
from tests.support.s3 import S3Server, s3_server
from tests.support.servers import DEADLINE_S, PACKAGES, DockerMachine, create_machines

FAILED, USAGE, REFUSED = 1, 2, 5
VOLUMES = "/var/lib/docker/volumes"
PROTECTED = f"{VOLUMES}/.skep-projects"
DATA, LATE = volume_name("shop", "data"), volume_name("shop", "late")
UPLOADS = volume_name("blog", "uploads")
# Each of these directories is a mount with a file named "state".
MOUNTS = {
    "shop_app": ("/named", "/anonymous", "/shared", "/data"),
    "shop_dumped": ("/dumped",),
    "shop_host": ("/bind", "/device"),
    "shop_late": ("/late",),
    "service/process": ("/srv/process",),
}
COMMIT = "git -c user.name=Test -c user.email=test@example.org commit --quiet --all --message=Edit"


def describe(node: str, *mounts: str) -> dict[str, Any]:
    return {
        "image": BUSYBOX,
        "command": "sleep 86400",
        "init": True,
        "volumes": mounts,
        "deploy": {
            "placement": {"constraints": [f"node.hostname == {node}"]},
            "update_config": {"monitor": "1s"},
            "restart_policy": {"delay": "1s"},
        },
    }


SHOP = {
    "name": "shop",
    "services": {
        "app": describe(
            "n2", "named:/named", "/anonymous", "shared:/shared", "./data:/data", "./conf:/conf:ro"
        ),
        "dumped": describe("n2", "dumped:/dumped")
        | {"x-backup": {"dump": "cat /dumped/state", "restore": "cat >/dumped/loaded"}},
        "host": describe("n2", "/srv/bind:/bind", "device:/device"),
        "late": describe("n3", "./late:/late"),
    },
    "volumes": {
        "named": {},
        "dumped": {},
        "shared": {"driver": "shared"},
        "device": {"driver_opts": {"type": "none", "o": "bind", "device": "/srv/pg"}},
    },
}
BLOG: dict[str, Any] = {
    "services": {"db": describe("n2", "lost:/lost"), "web": describe("n2", "./uploads:/uploads")},
    "volumes": {"lost": {}},
}


class Site:
    """The machines, and the projects "shop" and "blog" on the client."""

    def __init__(self, machines: list[DockerMachine], bucket: S3Server, directory: Path) -> None:
        self.n1, self.n2, self.n3, self.client = machines
        self.cluster = Cluster((self.n1, self.n2, self.client))
        self.shop = Project(self.client, "/srv/shop")
        self.blog = Project(self.client, "/srv/blog")
        self.bucket = bucket
        self.previous = directory / "previous"
        self.credentials = directory / "bucket.env"
        self.key = directory / "recovery-key"
        self.saved_at = ""
        self.inodes: dict[str, int] = {}

    def join(self, *workers: DockerMachine) -> None:
        token = Project(self.n1, "/").skep("join-token", "worker", "--quiet").strip()
        for worker in workers:
            install(worker)
            self.cluster.join(worker, token)
        self.wait_for_nodes(3)

    def wait_for_nodes(self, count: int) -> None:
        def are_ready() -> bool:
            return Project(self.n1, "/").run("node", "ls").stdout.count("Ready") == count

        eventually(are_ready, DEADLINE_S, "all nodes are ready")

    def upgrade(self, node: DockerMachine) -> None:
        """Restart a node's daemons with the current source. No container may be replaced."""
        containers = list_containers(node)
        node.stop_skep()
        node.use_source(ROOT)
        node.start_skep()

        def has_reported() -> bool:
            return f'"{__version__}"' in self.shop.run("node", "inspect", node.name).stdout

        eventually(has_reported, DEADLINE_S, f"{node.name} reports its release")
        self.wait_for_nodes(3)
        assert list_containers(node) == containers

    def write(self, text: str) -> None:
        for service, mounts in MOUNTS.items():
            shell(self.shop, service, "; ".join(f"echo {text} >{at}/state" for at in mounts))

    def check(self, text: str, *services: str) -> None:
        for service in services:
            output = shell(self.shop, service, "; ".join(f"cat {m}/state" for m in MOUNTS[service]))
            assert output.split() == [text] * len(MOUNTS[service]), service

    def restore_retained(self, name: str) -> None:
        [[copy]] = [v["retained"] for v in self.shop.rows("volume", "ls") if v["name"] == name]
        self.shop.skep("backup", "restore", name, "--retained", copy["id"], "--yes")

    def list_volumes(self) -> dict[str, object]:
        return {
            row["name"]: (row["locations"], [(at["id"], at["expires"]) for at in row["retained"]])
            for row in self.shop.rows("volume", "ls", "--all")
        }


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("machines")
    print(f"the machines' logs are in {directory}")
    with (
        create_machines(directory, 4) as machines,
        s3_server(directory / "s3", machines[0].address, machines[0].enter_network) as bucket,
    ):
        yield Site(machines, bucket, directory)


def list_containers(node: DockerMachine, service: str = "") -> list[str]:
    name = rf"{service}\.1\.\w+$"  # Skep's temporary containers have a suffix.
    return node.run("docker", "ps", "--quiet", f"--filter=name={name}").stdout.decode().split()


def crash(node: DockerMachine, service: str) -> None:
    """Kill a service's container, and check that its replacement has the data."""
    (old,) = list_containers(node, service)
    node.execute("docker", "kill", old)
    (new,) = eventually(lambda: set(list_containers(node, service)) - {old}, DEADLINE_S, service)
    files = [f"{mount}/state" for mount in MOUNTS[service]]
    assert node.run("docker", "exec", new, "cat", *files).stdout == b"latest\n" * len(files)


def create_previous_cluster(site: Site) -> None:
    version = baseline.get_previous()
    baseline.check_out(baseline.list_baselines()[version], site.previous)
    for machine in (site.n1, site.n2, site.n3, site.client):
        machine.use_source(site.previous)
    site.cluster.create("manager")
    site.join(site.n3)
    assert Project(site.n1, "/").skep("version") == f"skep {version}\n"


def deploy(site: Site) -> None:
    shop, blog = site.shop, site.blog
    shop.write({"compose.yml": json.dumps(SHOP), "conf/ini": "conf\n"})
    shop.write({"data/code": "v1\n", "late/code": "v1\n"})
    site.client.execute("sh", "-ec", f"cd {shop.directory}; git init; git add .; {COMMIT}")
    shop.write({"data/state": "untracked\n", "late/state": "untracked\n"})
    shop.skep("deploy")
    blog.write({"compose.yml": json.dumps(BLOG)})
    blog.skep("deploy")
    options = ("--engine", "process", "--mount", "source=process,target=/srv/process")
    shop.skep("service", "create", "--name", "process", *options, "--", "sleep", "86400")
    site.write("saved")
    shell(blog, "db", "echo saved >/lost/state")
    shell(blog, "web", "echo saved >/uploads/state")


def back_up(site: Site) -> None:
    shop, environ = site.shop, site.bucket.manager.environ
    site.credentials.write_text("".join(f"{name}={value}\n" for name, value in environ.items()))
    options = ("--credentials", str(site.credentials), "--shared-credentials")
    shop.skep("backup", "destination", "set", "bucket", site.bucket.url(), *options)
    shop.skep("backup", "policy", "--schedule", "0 3 29 2 *", "--destination", "bucket")
    shop.skep("backup", "run")
    site.key.write_text(shop.skep("backup", "key"))
    site.saved_at = datetime.now().isoformat(timespec="seconds")


def lose_and_retain_copies(site: Site) -> None:
    site.blog.skep("stop")
    site.n2.execute("sh", "-ec", "docker container prune --force; docker volume rm blog_lost")
    shell(site.shop, "app", "echo retained >/named/state")
    site.shop.skep("backup", "restore", "shop_named", "--yes")
    site.blog.skep("start", "--detach", "db")
    site.write("latest")
    eventually(lambda: "missing on n2" in site.shop.skep("volume", "ls"), DEADLINE_S, "a loss")
    for name in (DATA, UPLOADS):
        site.inodes[name] = site.n2.path(f"{VOLUMES}/{name}/_data/state").stat().st_ino


def delete_with_current_cli(site: Site) -> None:
    """It cannot see where the previous release's managers have data."""
    site.blog.skep("down", "--yes", "web")
    site.client.use_source(ROOT)
    assert "Delete all data" in site.blog.skep("volume", "rm", UPLOADS, codes=[USAGE])
    assert site.blog.run("down", "--volumes", "--yes").returncode
    site.client.use_source(site.previous)


def upgrade_managers(site: Site) -> None:
    shop, volumes = site.shop, site.list_volumes()
    site.upgrade(site.n2)
    # The old leader continues with the rows that the new one has written.
    for leader in ("n2", "n1"):
        shop.skep("cluster", "transfer-leader", leader)
        crash(site.n2, "shop_app")
        crash(site.n2, "shop_host")
        crash(site.n3, "shop_late")
        if leader == "n2":
            refusal = shop.skep("backup", "restore", "shop_named", "--yes", codes=[REFUSED])
            assert "require all managers to be upgraded" in refusal
    site.upgrade(site.n1)
    site.client.use_source(ROOT)
    assert site.list_volumes() == volumes
    site.check("latest", *MOUNTS)


def check_relative_mounts(site: Site) -> None:
    """They are renamed and not copied, even if their service has been stopped all along."""
    for name, inode in site.inodes.items():
        file = site.n2.path(f"{PROTECTED}/{name}/_data/state")
        eventually(file.exists, DEADLINE_S, f"{name} is protected")
        assert file.stat().st_ino == inode


def release_from_a_fresh_clone(site: Site) -> None:
    """Neither a new nor an old worker touches the untracked files that were once shipped."""
    clone = Project(site.client, "/srv/clone")
    site.client.execute("git", "clone", site.shop.directory, clone.directory)
    clone.write({"data/code": "v2\n", "late/code": "v2\n"})
    # The old worker reports the absent file as a change, so a user might pass this flag.
    for command, code in (("deploy --use-local ./late/state", "v2"), ("rollback --force", "v1")):
        assert "./data/state" not in clone.skep(*command.split())
        assert shell(clone, "app", "cat /data/* /conf/ini").split() == [code, "latest", "conf"]
        assert shell(clone, "late", "cat /late/*").split() == [code, "latest"]


def upgrade_worker(site: Site) -> None:
    """A copy that the old worker retains is renamed along with its relative mount."""
    site.shop.skep("backup", "restore", "shop:./late", "--yes")
    site.upgrade(site.n3)
    site.shop.skep("restart", "late")
    assert site.n3.path(f"{PROTECTED}/{LATE}/_data/state").read_text() == "saved\n"
    site.restore_retained(LATE)
    site.check("latest", "shop_late")


def restore_volumes(site: Site) -> None:
    shop = site.shop
    assert not list_containers(site.n2, "blog_db")
    shop.skep("volume", "recover", "blog_lost", "--latest", "--yes")
    assert shell(site.blog, "db", "cat /lost/state") == "saved\n"
    site.restore_retained("shop_named")
    shop.skep("backup", "restore", "shop:./data", "--yes")
    assert shell(shop, "app", "cat /named/state /data/state") == "retained\nsaved\n"
    shop.skep("backup", "restore", "shop_dumped", "--yes")
    assert shell(shop, "dumped", "cat /dumped/loaded") == "saved\n"


def delete_with_previous_cli(site: Site) -> None:
    site.client.use_source(site.previous)
    for command in (("down", "--volumes", "--yes"), ("volume", "rm", UPLOADS)):
        assert "upgrade" in site.blog.skep(*command, codes=[REFUSED])
    site.client.use_source(ROOT)
    file = site.n2.path(f"{PROTECTED}/{UPLOADS}/_data/state")
    assert file.read_text() == "saved\n"
    site.blog.skep("volume", "rm", UPLOADS, "--force")
    assert not file.exists()


def restore_cluster(site: Site) -> None:
    """Lose all nodes, and restore the previous release's backup."""
    site.n2.power_off()
    site.n3.power_off()
    install(site.n1)
    site.shop = admin = Project(site.n1, "/")
    secrets = ("--credentials", str(site.credentials), "--key-file", str(site.key))
    backup = ("--restore", site.bucket.url(), "--at", site.saved_at, *secrets)
    admin.skep("init", "--advertise-addr", site.n1.address, *backup)
    site.n1.start_skep()
    site.wait_for_nodes(1)
    site.join(site.n2, site.n3)
    # Host paths have no backups, and external storage is never overwritten automatically.
    output = admin.skep("cluster", "restore", codes=[FAILED])
    assert "/srv/bind" in output
    admin.skep("backup", "restore", "shop_shared", "--yes")
    admin.skep("service", "wait", "shop_app", "shop_late", "process", "blog_web")
    site.check("saved", "shop_app", "shop_late", "service/process")
    assert shell(admin, "blog_web", "cat /uploads/state") == "saved\n"
    assert not list_containers(site.n2, "shop_host")


@pytest.mark.timeout(3600)
def test_upgrade_keeps_data_and_backups(site: Site) -> None:
    create_previous_cluster(site)
    deploy(site)
    back_up(site)
    lose_and_retain_copies(site)
    delete_with_current_cli(site)
    upgrade_managers(site)
    check_relative_mounts(site)
    release_from_a_fresh_clone(site)
    upgrade_worker(site)
    restore_volumes(site)
    delete_with_previous_cli(site)
    restore_cluster(site)


@pytest.mark.timeout(900)
@pytest.mark.skipif(bool(storing.unavailable_reason()), reason=storing.unavailable_reason())
def test_upgrade_keeps_built_in_shared_storage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(forked.UNWANTED, "1")  # A fork would have the current release's code.
    previous, version = tmp_path / "previous", baseline.get_previous()
    baseline.check_out(baseline.list_baselines()[version], previous)
    with storing.storage_machines(tmp_path, 1) as (node,):

        def wait_for(text: str, *command: str) -> None:
            eventually(lambda: text in node.run(*command).stdout, storing.READY_S, text)

        for name in PACKAGES:
            node.execute("mount", "--bind", f"{previous}/{name}", f"{ROOT}/{name}")
        node.init()
        node.start("manager", "agent")
        wait_for(f'"{version}"', "node", "inspect", node.name)
        eventually(lambda: not node.run("cluster", "update", "--storage").returncode, DEADLINE_S)
        storing.wait_stored(node, node.name, is_whole=False)
        node.skep(
            *("service", "create", "--name", "app", "--engine", "process"),
            *("--mount", "source=files,target=/srv/files,volume-driver=shared"),
            *("--", "sh", "-c", "echo start >>/srv/files/log; exec sleep 86400"),
            within_s=storing.READY_S,
        )
        brick, read = node.find_pid("glusterfsd"), ("exec", "app", "--", "cat", "/srv/files/log")

        for process in node.processes.values():
            process.terminate()
            process.wait(DEADLINE_S)
        node.execute("umount", "--lazy", *(f"{ROOT}/{name}" for name in PACKAGES))
        node.start("manager", "agent")
        wait_for(f'"{__version__}"', "node", "inspect", node.name)
        wait_for("start", *read)
        node.skep("exec", "app", "--", "sh", "-c", "echo upgraded >>/srv/files/log")
        assert node.skep(*read) == "start\nupgraded\n"
        assert node.find_pid("glusterfsd") == brick

        node.kill()
        node.start("manager", "agent")
        wait_for("start\nupgraded\nstart\n", *read)
