"""`x-members` with real containers: its defaults, its leader, and the steps in its errors."""

from __future__ import annotations

import json

import pytest

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S

REFUSED = (5,)
MEMBERS = "x-members: true"
THREE = "deploy: {replicas: 3}"


def write_stack(
    project: Project, *keys: str, mount: str = "data:/data", volume: str = "", name: str = "db"
) -> None:
    lines = (f"image: {BUSYBOX}", "command: sleep 1000", "stop_signal: SIGKILL", *keys)
    service = "".join(f"    {line}\n" for line in (*lines, f"volumes: ['{mount}']"))
    project.write({"compose.yaml": f"services:\n  {name}:\n{service}volumes:\n  data: {volume}\n"})


def shell(project: Project, task: str, command: str) -> str:
    return project.skep("exec", task, "--", "sh", "-c", command).strip()


def list_volumes(project: Project, stack: str) -> list[str]:
    names = project.skep("volume", "ls", "-q").split()
    return sorted(name for name in names if name.startswith(f"{stack}_"))


def test_members_have_separate_names_nodes_and_volumes(cluster: Cluster) -> None:
    project = cluster.project("trio")
    backup = "x-backup: {before: hostname > /data/dumped-by}"
    write_stack(project, "x-members: {leader: test -e /data/leads}", THREE, backup)
    project.skep("deploy", "trio")
    assert [shell(project, f"trio_db.{n}", "hostname") for n in (1, 2, 3)] == [
        f"db-{n}" for n in (1, 2, 3)
    ]
    assert list_volumes(project, "trio") == [f"trio_data-{n}" for n in (1, 2, 3)]
    assert "has 4 members" in project.skep("service", "scale", "trio_db=4", codes=REFUSED)

    for slot in (2, 1):
        shell(project, f"trio_db.{slot}", "touch /data/leads")
        wait_for_leader(project, "trio_db", slot)

    project.skep("volume", "backup", "trio_data-3", "3.tar")
    assert shell(project, "trio_db.3", "cat /data/dumped-by") == "db-3"
    assert "leads" in project.skep("run", "trio_db", "--", "ls", "/data")
    project.skep("service", "scale", "trio_db=2")
    project.skep("volume", "restore", "trio_data-3", "3.tar")
    project.skep("volume", "rm", "--force", "trio_data-3")

    project.skep("stack", "rm", "trio")
    write_stack(project, THREE)
    assert "trio_data-{{.Task.Slot}}" in project.skep("deploy", "trio", codes=REFUSED)
    per_slot = '{name: "trio_data-{{.Task.Slot}}"}'
    write_stack(project, MEMBERS, THREE, name="pg")
    assert 'hostname: "db-{{.Task.Slot}}"' in project.skep("deploy", "trio", codes=REFUSED)
    write_stack(project, THREE, 'hostname: "db-{{.Task.Slot}}"', name="pg", volume=per_slot)
    project.skep("deploy", "trio")
    assert shell(project, "trio_pg.2", "hostname; ls /data").split() == ["db-2", "leads"]
    project.skep("stack", "rm", "--volumes", "--force", "trio")
    assert list_volumes(project, "trio") == []


def wait_for_leader(project: Project, service: str, slot: int) -> None:
    def leads() -> bool:
        return f"{service}.{slot}" in project.skep("service", "inspect", "--pretty", service)

    eventually(leads, DEADLINE_S, f"member {slot} leads")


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
    project.skep("deploy", stack)
    shell(project, f"{stack}_db.1", "echo precious > /data/row")
    if is_removed:
        project.skep("stack", "rm", stack)
    (volume,) = list_volumes(project, stack)

    write_stack(project, MEMBERS, THREE)
    setting = f"name: {json.dumps(volume)}"
    assert f"set '{setting}'" in project.skep("deploy", stack, codes=REFUSED)
    write_stack(project, MEMBERS, THREE, volume=f"{{{setting}}}")
    print(project.skep("deploy", stack))
    contents = [shell(project, f"{stack}_db.{n}", "cat /data/* || true") for n in (1, 2, 3)]
    assert ["precious" in content for content in contents] == [True, False, False]
    project.skep("stack", "rm", "--volumes", "--force", stack)
