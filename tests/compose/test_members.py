"""`x-members` with real containers: its defaults, its leader, and the steps in its errors."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually, local_cluster
from tests.support.servers import DEADLINE_S

REFUSED, UNCONFIRMED = (5,), (2,)
MEMBERS = "x-members: true"
THREE = "deploy: {replicas: 3}"


def write_stack(
    project: Project, *keys: str, mount: str = "data:/data", volume: str = "", name: str = "db"
) -> None:
    lines = (f"image: {BUSYBOX}", "command: sleep 1000", "stop_signal: SIGKILL", *keys)
    service = "".join(f"    {line}\n" for line in (*lines, f"volumes: ['{mount}']"))
    project.write({"compose.yaml": f"services:\n  {name}:\n{service}volumes:\n  data: {volume}\n"})


def shell(project: Project, task: str, command: str) -> str:
    return project.skep("exec", f"service/{task}", "--", "sh", "-c", command).strip()


def list_volumes(project: Project, stack: str) -> list[str]:
    names = project.skep("volume", "ls", "-q").split()
    return sorted(name for name in names if name.startswith(f"{stack}_"))


def find_leader(project: Project, service: str) -> str:
    text = project.skep("service", "inspect", "--pretty", service)
    return text.partition(" Leader:")[2].split()[0]


def wait_for_leader(project: Project, service: str, slot: int) -> None:
    name = f"{service}.{slot}"
    eventually(lambda: find_leader(project, service) == name, DEADLINE_S, f"{name} leads")


def test_members_have_separate_names_nodes_and_volumes(cluster: Cluster) -> None:
    project = cluster.project("trio")
    backup = "x-backup: {before: hostname > /data/dumped-by}"
    write_stack(project, "x-members: {leader: test -e /data/leads}", THREE, backup)
    project.skep("deploy", "-p", "trio")
    assert [shell(project, f"trio_db.{n}", "hostname") for n in (1, 2, 3)] == [
        f"db-{n}" for n in (1, 2, 3)
    ]
    assert list_volumes(project, "trio") == [f"trio_data-{n}" for n in (1, 2, 3)]
    assert "has 4 members" in project.skep("service", "scale", "trio_db=4", codes=REFUSED)

    for slot in (2, 1):
        shell(project, f"trio_db.{slot}", "touch /data/leads")
        wait_for_leader(project, "trio_db", slot)

    project.skep("volume", "export", "trio_data-3", "3.tar")
    assert shell(project, "trio_db.3", "cat /data/dumped-by") == "db-3"
    assert "leads" in project.skep("run", "trio_db", "--", "ls", "/data")
    project.skep("service", "scale", "trio_db=2")
    project.skep("volume", "import", "trio_data-3", "3.tar")
    project.skep("volume", "rm", "--force", "trio_data-3")

    project.skep("stack", "rm", "trio")
    write_stack(project, THREE)
    assert "trio_data-{{.Task.Slot}}" in project.skep("deploy", "-p", "trio", codes=UNCONFIRMED)
    per_slot = '{name: "trio_data-{{.Task.Slot}}"}'
    write_stack(project, MEMBERS, THREE, name="pg")
    assert 'hostname: "db-{{.Task.Slot}}"' in project.skep("deploy", "-p", "trio", codes=REFUSED)
    write_stack(project, THREE, 'hostname: "db-{{.Task.Slot}}"', name="pg", volume=per_slot)
    project.skep("deploy", "-p", "trio")
    assert shell(project, "trio_pg.2", "hostname; ls /data").split() == ["db-2", "leads"]
    project.skep("stack", "rm", "--volumes", "--force", "trio")
    assert list_volumes(project, "trio") == []


@pytest.mark.parametrize(
    ("stack", "mount", "is_removed"),
    [
        ("named", "data:/data", False),
        ("removed", "data:/data", True),
        ("anonymous", "/data", False),
        ("relative", "./data:/data", False),
    ],
)
def test_steps_in_the_error_keep_the_data(
    cluster: Cluster, stack: str, mount: str, is_removed: bool
) -> None:
    project = cluster.project(stack, {"data/": ""})
    write_stack(project, mount=mount)
    project.skep("deploy", "-p", stack)
    shell(project, f"{stack}_db.1", "echo precious > /data/row")
    if is_removed:
        project.skep("stack", "rm", stack)
    (volume,) = list_volumes(project, stack)

    write_stack(project, MEMBERS, THREE)
    setting = f"name: {json.dumps(volume)}"
    assert f"set '{setting}'" in project.skep("deploy", "-p", stack, codes=UNCONFIRMED)
    write_stack(project, MEMBERS, THREE, volume=f"{{{setting}}}")
    assert "'replicas: 1'" in project.skep("deploy", "-p", stack, codes=REFUSED)
    for keys in ((), (THREE,)):
        write_stack(project, MEMBERS, *keys, volume=f"{{{setting}}}")
        project.skep("deploy", "-p", stack)
    contents = [shell(project, f"{stack}_db.{n}", "cat /data/* || true") for n in (1, 2, 3)]
    assert ["precious" in content for content in contents] == [True, False, False]
    project.skep("stack", "rm", "--volumes", "--force", stack)


def test_steps_in_the_error_keep_a_volume_from_compose(cluster: Cluster) -> None:
    project, kept = cluster.project("moved"), "{name: moved_data}"
    script = "echo precious > /data/row"
    cluster.nodes[2].run(
        "docker",
        "run",
        "--rm",
        "--network=none",
        "-v",
        "moved_data:/data",
        BUSYBOX,
        "sh",
        "-c",
        script,
    )
    cluster.add_user("mover", "--role", "deployer", "--stack", "moved")
    for volume, flags in (("", ()), (kept, ()), ("", ("--context", "mover"))):
        write_stack(project, MEMBERS, THREE, volume=volume)
        output = project.skep("deploy", "-p", "moved", *flags, codes=REFUSED)
        where = "" if flags else " on node n3"  # Only admins learn where other data is.
        assert f"volume moved_data has data{where}, which Skep did not create" in output
    write_stack(project, "deploy: {placement: {constraints: [node.hostname == n3]}}")
    project.skep("deploy", "-p", "moved")
    for keys in ((), (THREE,)):
        write_stack(project, MEMBERS, *keys, volume=kept)
        project.skep("deploy", "-p", "moved")
    assert shell(project, "moved_db.1", "cat /data/row") == "precious"
    project.skep("stack", "rm", "--volumes", "--force", "moved")


def test_partitioned_leader_loses_its_name_and_does_not_regain_it(cluster: Cluster) -> None:
    project = cluster.project("split")
    write_stack(project, "x-members: {leader: test -e /data/leads}", THREE)
    project.skep("deploy", "-p", "split")
    slots = {row["node"]: int(row["slot"]) for row in project.rows("service", "ps", "split_db")}
    old, new = slots["n2"], slots["n3"]

    def resolves_to(slot: int) -> bool:
        lookup = "ping -c 1 -W 1 {} | head -1 | cut -d ' ' -f 3"
        script = "; ".join(lookup.format(name) for name in (f"db-{slot}", "leader.db"))
        addresses = shell(project, f"split_db.{slots['n1']}", script).split()
        return len(addresses) == 2 and addresses[0] == addresses[1]

    shell(project, f"split_db.{old}", "touch /data/leads")
    eventually(lambda: resolves_to(old), DEADLINE_S, "the first leader has the name")
    cluster.nodes[1].disconnect()
    try:
        eventually(lambda: find_leader(project, "split_db") == "none", DEADLINE_S, "no leader")
        shell(project, f"split_db.{new}", "touch /data/leads")
        eventually(lambda: resolves_to(new), DEADLINE_S, "the second leader has the name")
    finally:
        cluster.nodes[1].reconnect()
    project.skep("service", "wait", "split_db")
    assert resolves_to(new)
    # The first claim was reported again, and counts once it is the only one.
    shell(project, f"split_db.{new}", "rm /data/leads")
    eventually(lambda: resolves_to(old), DEADLINE_S, "the remaining claim counts")
    project.skep("stack", "rm", "--volumes", "--force", "split")


def test_preview_and_exported_file_keep_members_apart(cluster: Cluster) -> None:
    project = cluster.project("origin")
    write_stack(project, MEMBERS, THREE)
    project.skep("deploy", "-p", "origin")
    project.skep("deploy", "-p", "origin", "--preview", "pr")
    assert list_volumes(project, "origin-pr") == [f"origin-pr_data-{n}" for n in (1, 2, 3)]
    project.write({"compose.yaml": project.skep("history", "-p", "origin", "--revision", "latest")})
    project.skep("plan", "-p", "origin")
    for stack in ("origin-pr", "origin"):
        project.skep("stack", "rm", "--volumes", "--force", stack)


def test_steps_in_the_error_copy_a_shared_volume(tmp_path: Path) -> None:
    file, archive = tmp_path / "compose.yaml", tmp_path / "data.tar"
    text = (
        "services: {db: {command: sleep 1000, volumes: ['data:/srv/data']%s}}\n"
        "volumes: {data: {driver: shared}}"
    )
    deploy = ("stack", "deploy", "-c", str(file), "shop")
    with local_cluster(tmp_path / "home", "--managers", "1", "--workers", "1", stack=None) as local:
        file.write_text(text % "")
        local.skep(*deploy)
        local.skep("exec", "shop_db.1", "--", "touch", "/srv/data/row")
        file.write_text(text % f", {MEMBERS}")
        steps = local.run(*deploy).stderr.partition("to start without it")[0]
        for command in re.findall("'skep ([^']+)'", steps):
            confirmation = ("--force",) if command.startswith("volume rm") else ()
            local.skep(*command.replace(archive.name, str(archive)).split(), *confirmation)
        local.skep(*deploy)
        assert local.skep("exec", "shop_db.1", "--", "ls", "/srv/data").split() == ["row"]
        assert local.skep("volume", "ls", "-q").split() == ["shop_data-1"]
