"""Runs the tutorial and then the disaster recovery page on three machines: Gitea with PostgreSQL,
certificates from Pebble instead of Let's Encrypt, and backups on SeaweedFS.
"""

from __future__ import annotations

import dataclasses
import json
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.pages import text
from tests.pages.laptop import LAPTOP, TUTORIAL_NAMES, authorize_laptop
from tests.pages.player import Scene
from tests.pages.reader import Reader, take_through
from tests.pages.shell import KeyInput
from tests.pages.tutorial_site import Site
from tests.support.gitea import gitea
from tests.support.local_cluster import ROOT, eventually
from tests.support.pebble import IS_INSTALLED, SKIP_REASON, pebble
from tests.support.s3 import S3Server, s3_server
from tests.support.testmachines import (
    ADDRESSES,
    HOST_ADDRESS,
    PAGES_DIR,
    PROGRAM,
    clean,
    inside,
    replace_machines,
)

SERVERS = ("m1", "m2", "m3")
REPOSITORY = "https://github.com/example/infra.git"
INSTALL = "apt-get install -y --no-install-recommends"
USER = ("anna", "correct-horse-battery")
LOST_S = 180.0
BACKUP_S = 600.0
# What a real cluster has in addition to the tutorial: a user, a node label and a built-in image.
EXTRAS = r"""
mkdir -p /root/pages/tools && cd /root/pages/tools
echo here >built
printf 'FROM busybox\nCOPY built /built\n' >Dockerfile
echo 'services: {clock: {build: ., command: sleep 100000,
  deploy: {placement: {constraints: [node.labels.tools==yes]}}}}' >compose.yaml
skep node update --label-add tools=yes m3
skep up -p tools
skep user create anna --role deployer
"""


def scene(directory: str, ca_certificate: str, s3: S3Server) -> Scene:
    """Return the tutorial's scene, given the CA's ACME directory URL."""
    credentials = {
        file: "".join(f"{name}={value}\n" for name, value in keys.environ.items())
        for file, keys in (("manager.env", s3.manager), ("worker.env", s3.worker))
    }
    return Scene(
        files={"authority.pem": ca_certificate, **credentials},
        names={
            "s3:https://s3.example.org/backups": s3.url(),
            "apt-get install": INSTALL,
            **TUTORIAL_NAMES,
            "server2 server3": "m2 m3",
            "192.0.2.10": ADDRESSES["m1"],
            "letsencrypt": f"{directory} --ca-file authority.pem",
        },
        before={
            "skep rollback -p git": """
                sed -i s,gitea:1.25,gitea:1.26, compose.yaml
                skep up
            """
        },
        inputs=dict.fromkeys(
            ("skep rollback -p git", "skep volume recover *"), (KeyInput("?", "y\n"),)
        ),
        elsewhere={"apt-get install *": SERVERS, "skep join *": SERVERS[1:]},
    )


@pytest.fixture
def s3(machines: None, tmp_path: Path) -> Iterator[S3Server]:
    clean(*SERVERS, LAPTOP)
    authorize_laptop(*SERVERS)
    with s3_server(tmp_path / "s3", HOST_ADDRESS, policies=True) as server:
        yield server
    for name in SERVERS:
        journal = inside(name, "journalctl", "--unit=skep-*", check=False)
        (tmp_path / f"{name}.log").write_text(journal)
    replace_machines(*SERVERS, LAPTOP)


@pytest.mark.skipif(not IS_INSTALLED, reason=SKIP_REASON)
@pytest.mark.timeout(3000)
def test_tutorial_and_disaster_recovery(s3: S3Server, tmp_path: Path) -> None:
    tutorial = text.read(ROOT / "docs/getting-started/tutorial.md")
    recovery = text.read(ROOT / "docs/guides/disaster-recovery.md")
    with pebble(tmp_path, ADDRESSES["m1"], host=HOST_ADDRESS) as authority:
        root = tmp_path / "root.pem"
        root.write_text(authority.root)
        site = Site(root)
        reader = Reader(scene(authority.directory, authority.own_root.read_text(), s3))
        reader.play(take_through(tutorial, "skep up"), LAPTOP)
        site.wait_until_serving(*SERVERS)
        sign_up(site)
        reader.play(take_through(tutorial, "skep rollback"), LAPTOP)
        turn_off_each_server(site)
    # From here on there is no CA, so HTTPS works only if the certificate is restored.
    inside("m1", "sh", "-ec", EXTRAS)
    reader.play(take_through(tutorial, "skep backup ls"), LAPTOP)
    follow_repository(reader, tutorial, site, tmp_path / "gitea")
    key = inside("m1", "skep", "backup", "key").strip()
    old_token = inside("m1", "skep", "join-token", "worker", "-q").strip()
    create_repository(site, "scheduled")
    wait_for_scheduled_backups()

    lost = lose_the_database(reader, take_through(recovery, "skep volume recover"), site)
    replace_manager(take_through(recovery, "skep join SKEP"), lost)

    replace_machines(*SERVERS)
    restore_cluster(reader, recovery, key, old_token)
    site.wait_until_serving(*SERVERS)
    check_data(site, "m1")
    assert inside("m1", "skep", "exec", "tools_clock.1", "--", "cat", "/built").strip() == "here"
    create_repository(site, "recovered")
    inside("m1", "skep", "backup", "run", within_s=BACKUP_S)


def sign_up(site: Site) -> None:
    """Create a user and a repository, which must survive the rest of the tutorial."""
    name, password = USER
    task = inside("m1", "skep", "service", "ps", "git_web", "-q").split()[0]
    command = ("gitea", "admin", "user", "create", "--config", "/data/gitea/conf/app.ini")
    words = ("--username", name, "--password", password, "--email", f"{name}@example.org")
    inside(
        "m1", "skep", "exec", "-u", "git", task, *command, *words, "--must-change-password=false"
    )
    create_repository(site, "notes")


def create_repository(site: Site, name: str) -> None:
    """Create a repository, which has rows in the database and a commit in the files."""
    body = json.dumps({"name": name, "auto_init": True, "readme": "Default"})
    sent = ("-u", ":".join(USER), "-H", "Content-Type: application/json", "-d", body)
    assert f'"{name}"' in site.request("m2", "/api/v1/user/repos", *sent)


def follow_repository(reader: Reader, steps: list[text.Step], site: Site, root: Path) -> None:
    """Follow a repository on this host, and wait until a poll has deployed a push."""
    compose = inside(LAPTOP, "cat", f"{PAGES_DIR}/compose.yaml")
    with gitea(root, HOST_ADDRESS) as server:
        repository = server.create_repository("infra", private=False)
        repository.commit({"compose.yaml": compose})
        scene = Scene(
            files={"git-ca.pem": server.ca_certificate},
            names={REPOSITORY: f"{repository.https_url} --ca-file git-ca.pem"},
            inputs={"skep stack follow *": (KeyInput("every later one?", "y\n"),)},
        )
        Reader(scene).play(take_through(steps, "skep stack follow"), LAPTOP)
        setting = "      GITEA__ui.meta__AUTHOR: pushed-author\n      GITEA__server__"
        commit = repository.commit(
            {"compose.yaml": compose.replace("      GITEA__server__", setting)}
        )
        eventually(lambda: "pushed-author" in site.request("m1", "/"), LOST_S, "the push")
        eventually(lambda: commit[:7] in inside("m1", "skep", "stack", "ls"), LOST_S, commit)
        reader.play(steps, LAPTOP)


def check_data(site: Site, server: str) -> None:
    """Check that both volumes have the data that only the scheduled backup has saved."""
    assert site.repositories(server) == ["anna/notes", "anna/scheduled"]
    assert "# scheduled" in site.request(server, "/api/v1/repos/anna/scheduled/raw/README.md")


def turn_off_each_server(site: Site) -> None:
    """Check every row of the tutorial's table of server failures."""
    nodes = locate_services("m1")
    assert nodes["git_db"] != nodes["git_web"], "the table assumes separate servers"
    services = {nodes[name]: name for name in ("git_db", "git_web")}
    for server in SERVERS:
        turn_off(site, server, services.get(server, ""))
        site.wait_until_serving(*SERVERS)
        assert site.repositories(server) == ["anna/notes"]


def turn_off(site: Site, server: str, service: str) -> None:
    """Power a server off and on again. `service` is the one that has its volume there, if any."""
    survivors = [name for name in SERVERS if name != server]

    def ask(*words: str) -> str:
        return inside(LAPTOP, "skep", *words, check=False)

    subprocess.run((PROGRAM, "off", server), check=True, timeout=LOST_S)
    try:
        eventually(lambda: "Down" in ask("node", "ls"), LOST_S, f"{server} is down")
        assert not site.request(server, "/api/healthz")
        # The cluster still accepts changes.
        inside(survivors[0], "skep", "node", "update", f"--label-add=off={server}", survivors[0])
        if service:
            advice = "skep volume recover"
            eventually(lambda: advice in ask("why", service), LOST_S, advice)
            assert server in ask("why", service)
            assert not any(site.repositories(name) for name in survivors)
        else:
            site.wait_until_serving(*survivors)
            assert all(site.repositories(name) == ["anna/notes"] for name in survivors)
    finally:
        subprocess.run((PROGRAM, "on", server), check=True, timeout=LOST_S)
    eventually(lambda: ask("node", "ls").count("Ready") == len(SERVERS), LOST_S, server)


def locate_services(server: str) -> dict[str, str]:
    """Return the node of a task of each service, by asking `server`."""
    rows = json.loads(inside(server, "skep", "ps", "--format", "json"))
    return {row["service"]: row["node"] for row in rows}


def wait_for_scheduled_backups() -> None:
    """Move the daily schedule to the next minute, and wait for the backups that it starts."""

    def list_backups() -> list[dict[str, str]]:
        rows: list[dict[str, str]] = json.loads(
            inside("m1", "skep", "backup", "ls", "--format=json")
        )
        return rows

    def is_saved() -> bool:
        rows = [row for row in list_backups() if row["id"] not in earlier]
        names = [row["volume"] for row in sorted(rows, key=lambda row: row["taken"])]
        return {"git_files", "git_database"} <= {*names} and not names[-1]

    earlier = {row["id"] for row in list_backups()}
    schedule = time.strftime("%M %H * * *", time.gmtime(time.time() + 80))
    inside("m1", "skep", "backup", "policy", "--schedule", schedule, "--destination=offsite")
    eventually(is_saved, BACKUP_S, "the scheduled backups")


def lose_the_database(reader: Reader, steps: list[text.Step], site: Site) -> str:
    """Destroy the database's machine, recover its services elsewhere, and return its name."""
    nodes = locate_services("m1")
    survivors = [name for name in SERVERS if name != nodes["git_db"]]
    subprocess.run((PROGRAM, "off", nodes["git_db"]), check=True, timeout=LOST_S)
    why = (survivors[0], "skep", "why", "git_db")
    eventually(lambda: "skep volume recover" in inside(*why, check=False), LOST_S, "the advice")
    reader.play(steps, survivors[0])
    if nodes["git_web"] == nodes["git_db"]:
        inside(survivors[0], "skep", "volume", "recover", "git_web", "--latest", "-y")
    site.wait_until_serving(*survivors)
    check_data(site, survivors[0])
    return nodes["git_db"]


def replace_manager(steps: list[text.Step], lost: str) -> None:
    """Remove the lost manager, and join a new machine with the same name."""
    survivor = next(name for name in SERVERS if name != lost)
    replace_machines(lost)
    names = {"server1": lost, "192.0.2.11": ADDRESSES[survivor], "apt-get install": INSTALL}
    elsewhere = dict.fromkeys(("apt-get install *", "skep join *"), (lost,))
    Reader(Scene(names=names, elsewhere=elsewhere)).play(steps, survivor)
    # The label from EXTRAS is gone if m3 was the lost machine.
    inside(survivor, "skep", "node", "update", "--label-add=tools=yes", "m3")
    status = (survivor, "skep", "cluster", "status")
    passed = "3 voting managers are reachable"
    eventually(lambda: passed in inside(*status, check=False), LOST_S, passed)


def restore_cluster(reader: Reader, steps: list[text.Step], key: str, old_token: str) -> None:
    """Restore the cluster on new machines, which have only the storage credentials and the key."""
    names = dict(reader.scene.names)
    reader.scene = dataclasses.replace(
        reader.scene,
        names=names,
        files={"manager.env": reader.scene.files["manager.env"]},
        inputs={"skep init *": (KeyInput("Recovery key", f"{key}\n"),)},
    )
    reader.play(take_through(steps, "apt-get install"))
    # The other machines join while `skep init` is waiting, with the token that it has printed.
    [init] = take_through(steps, "skep init")
    assert isinstance(init, text.Command)
    logged = dataclasses.replace(init, text=f"{init.text} >/root/init.log")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(reader.play, [logged])

        def read_output() -> str:
            if running.done():
                running.result()
            return inside("m1", "cat", "/root/init.log", check=False)

        [token] = eventually(lambda: re.findall(r"skep join (SKEP\S+)", read_output()), LOST_S)
        assert not inside("m1", "docker", "ps", "-q")
        inside("m2", "sh", "-c", f"! skep join {old_token} {ADDRESSES['m1']}")
        names["SKEP-1-..."] = token
        reader.play(take_through(steps, "skep join"))
    assert "The cluster has been restored" in read_output()
    assert "skep cluster resume" in read_output()
    # The later sections are about other disasters: see tests/backups/test_survivors.py and
    # tests/e2e/dedicated/test_reverted_manager.py.
    reader.play(take_through(steps, "skep cluster resume"))
