"""An administrator works on a server without telling Skep, and reboots it.

The server runs the same project with Skep and with Compose, and every action is applied to both.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.compose.cluster import Project, create_cluster
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine

pytestmark = pytest.mark.host("docker-compose", "rsync")

SKEP, COMPOSE = "shop", "twin"
CHECKOUT = ("dist", "conf", "branch", "stash", "cache", "modules", "app.ini")
HOST = ("copied", "linked", "tarred", "owned", "grown", "current", "tree", "tree/inner")
MOUNTS = {
    "site": [f"./{name}:/m/{name}" for name in CHECKOUT],
    "host": [f"$HOST/{name}:/m/{name.replace('/', '-')}" for name in HOST],
    "named": ["data:/m/data", "$SCRATCH:/scratch"],
    "anonymous": ["/m/data"],
    "project": ["./state/db:/m/data"],
    "writer": ["$HOST/disk/db:/m/data"],
    "reader": ["$HOST/disk/media:/m/data:ro"],
}
# So many reboots and kills count as a restart loop, which a deploy would wait out.
CONFIRM = ("stack", "deploy", "--accept-new-storage", "--detach")
ON_DISK = ("writer", "reader")

# Scripts run in the project's directory. $HOST has its host paths, and $HOST/fstab runs at boot.
SETUP = """
mkdir -p $HOST/disk
for name in dist conf branch stash cache modules; do fill $name; done
echo first >app.ini
printf '%s\n' dist cache modules state .env >.gitignore
git init -qb main; git add .; git commit -qm first
cd $HOST
for name in copied linked tarred owned grown v1 tree tree/inner sdb/db sdb/media; do
    fill $name
done
ln -s v1 current
echo "mount --bind $HOST/sdb $HOST/disk" >fstab; sh fstab
"""
ACTIONS = {
    "rebuild": "rm -rf dist; fill dist",
    "reinstall dependencies": "fill modules.new; rm -r modules; mv modules.new modules",
    "merge": "git switch -qc next; git mv conf/file conf/renamed; git commit -qm next; "
    "git switch -q main; git merge -q next",
    "switch branches": "git switch -qc old; git rm -qr branch; git commit -qm old; git switch main",
    "stash": "rm -r stash; git stash",
    "clean": "git clean -fdx cache; fill cache",
    "edit a mounted file": "sed -i s/first/second/ app.ini",
    "copy a directory back": "cd $HOST; mv copied copied.old; cp -a copied.old copied",
    "move and link": "cd $HOST; mv linked /var/lib/$NAME; ln -s /var/lib/$NAME linked",
    "restore from tar": "cd $HOST; tar -cf saved.tar tarred; rm -r tarred; tar -xf saved.tar",
    "change the owner": "chown -R 1000:1000 $HOST/owned; chmod 700 $HOST/owned",
    "give a directory a disk": "cd $HOST; cp -a grown sdc; rm grown/*; "
    'echo "mount --bind $HOST/sdc $HOST/grown" >>fstab',
    "replace a disk": "cd $HOST; rsync -aHAX sdb/ sdd/; sed -i s/sdb/sdd/ fstab",
    "switch a release link": "cd $HOST; fill v2; ln -sfn v2 current",
    "replace a parent directory": "cd $HOST; cp -a tree tree.new; rm -r tree; mv tree.new tree",
    "clear /tmp": "rm -r $SCRATCH",
    "move the checkout and back": "mv $PWD /var/lib/away; mv /var/lib/away $PWD",
    "prune containers": "docker container prune -f",
    "prune images": "docker image prune -af",
    "prune volumes": "docker volume prune -f --all || docker volume prune -f",
    "prune the system": "docker system prune -af --volumes",
}


class Server:
    """A node that runs both projects."""

    def __init__(self, machine: DockerMachine, scratch: Path) -> None:
        self.machine = machine
        self.project = Project(machine, f"/srv/{SKEP}")
        common: dict[str, object] = {
            "image": BUSYBOX,
            "command": "sleep 9999",
            "stop_signal": "SIGKILL",
        }
        services = {n: {**common, "restart": "always", "volumes": m} for n, m in MOUNTS.items()}
        # With this, the running container mounts only a part of the storage of ./state.
        services["idle"] = {**common, "scale": 0, "volumes": ["./state:/m"]}
        file = json.dumps({"services": services, "volumes": {"data": {}}})
        for name in (SKEP, COMPOSE):
            variables = f"NAME={name}\nHOST=/srv/{name}-host\nSCRATCH={scratch}/{name}\n"
            Project(machine, f"/srv/{name}").write({"docker-compose.yml": file, ".env": variables})

    def apply(self, actions: Mapping[str, str]) -> None:
        prelude = (
            '. ./.env; fill() { mkdir -p $1; echo "$1: $0" >$1/file; }; '
            'git() { command git -c user.name=admin -c user.email=admin@example.com "$@"; }; '
        )
        for title, script in actions.items():
            for name in (SKEP, COMPOSE):
                self.machine.execute(
                    "env", "-C", f"/srv/{name}", "sh", "-ec", prelude + script, title
                )

    def execute(self, project: str, service: str, script: str) -> list[str]:
        """Return the sorted output of a script in a container, or nothing if none is running."""
        container = f"$(docker ps -qf name={project}.{service})"
        result = self.machine.run("sh", "-c", f'docker exec {container} sh -ec "$0"', script)
        return [] if result.returncode else sorted(result.stdout.decode().splitlines())

    def read(self, project: str, service: str) -> list[str]:
        def read() -> list[str]:
            return self.execute(project, service, "grep -r . /m")

        return eventually(read, DEADLINE_S, f"{service} of {project} runs with data")

    def compare(self, *services: str) -> None:
        for service in services:
            assert self.read(SKEP, service) == self.read(COMPOSE, service), service

    def shut_down(self) -> None:
        """Stop the agent before the containers, as systemd does."""
        self.machine.stop_skep()
        self.machine.power_off()

    def boot(self) -> None:
        self.machine.boot("cat /srv/*-host/fstab | sh -e")

    def expect_waiting(self, service: str, text: str) -> None:
        def is_explained() -> bool:
            output = self.project.run("why", f"{SKEP}_{service}").stdout
            return text in output and "--accept-new-storage" in output

        eventually(is_explained, DEADLINE_S, text)
        assert not self.execute(SKEP, service, "echo running")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as scratch,
        create_cluster(tmp_path_factory.mktemp("server"), nodes=1) as cluster,
    ):
        server = Server(cluster.manager, Path(scratch))
        server.apply({"setup": SETUP})
        assert f"/srv/{SKEP}/dist is used in place" in server.project.skep("deploy")
        server.machine.execute("env", "-C", f"/srv/{COMPOSE}", "docker-compose", "up", "-d")
        for project in (SKEP, COMPOSE):
            for service in ("named", "anonymous", "project"):
                assert server.execute(project, service, f"echo {service} | tee /m/data/rows")
        yield server


def test_services_return_after_ordinary_work(server: Server) -> None:
    server.apply(ACTIONS)
    server.shut_down()
    server.boot()
    server.compare(*MOUNTS)
    assert "/m/dist/file:dist: rebuild" in server.read(SKEP, "site")


def test_services_return_on_a_copy_of_the_server(server: Server) -> None:
    server.shut_down()
    server.machine.replace_disk()
    server.boot()
    server.compare(*MOUNTS)
    assert "nothing would change" in server.project.skep("plan")


def test_tasks_wait_for_a_disk_until_it_is_mounted_or_given_up(server: Server) -> None:
    def restart_without_disk() -> None:
        server.apply({"unmount": "umount $HOST/disk; mkdir -p $HOST/disk/db $HOST/disk/media"})
        for service in ON_DISK:
            server.machine.execute(
                "sh", "-c", f"docker kill $(docker ps -qf name={SKEP}_{service})"
            )
        server.expect_waiting("writer", "is not mounted")
        server.expect_waiting("reader", "is no longer a mount point")

    restart_without_disk()
    server.apply({"mount": "grep disk $HOST/fstab | sh -e"})
    server.compare(*ON_DISK)

    restart_without_disk()
    server.apply({"retire the disk": "cd $HOST; cp -a sdb/. disk; sed -i /disk/d fstab"})
    assert "disk' is no longer a mount point" in server.project.skep("deploy", codes=(2,))
    server.project.skep(*CONFIRM)
    server.compare(*ON_DISK)
    assert "nothing would change" in server.project.skep("plan")


def test_a_deploy_can_create_a_deleted_directory_again(server: Server) -> None:
    server.machine.execute("rm", "-r", f"/srv/{SKEP}/cache", f"/srv/{SKEP}-host/copied")
    assert "it is missing" in server.project.skep(*CONFIRM)
    eventually(lambda: server.execute(SKEP, "site", "echo new | tee /m/cache/file"), DEADLINE_S)
    eventually(lambda: server.execute(SKEP, "host", "echo new | tee /m/copied/file"), DEADLINE_S)
    assert (server.project.path / "cache/file").read_text() == "new\n"
