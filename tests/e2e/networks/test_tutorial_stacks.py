"""The stacks chapter of a Docker Swarm tutorial.

One application gains limits, a config, a secret and a volume over successive stack files. A second
application is deployed in one step.
"""

from __future__ import annotations

import re

from tests.support.course import Course, file_of, in_containers
from tests.support.courseimages import DATABASE_PASSWORD
from tests.support.local_cluster import eventually

pytestmark = [in_containers]

WEB, DB = "todo_todo-web", "todo_todo-db"
CONFIG, SECRET, VOLUME = "todo-list-config", "todo-list-secret", "todo_todo-db-data"
TODO_PORT, IMAGES_PORT, GALLERY_PORT = 8080, 8088, 80
GONE_S = 30.0


def test_stack_evolves_through_successive_files(course: Course) -> None:
    deploy_without_deploy_section(course)
    add_replicas_and_limits(course)
    remove_stack_by_name(course)
    add_config(course)
    add_secret(course)
    add_volume_on_labeled_nodes(course)
    upgrade_database(course)
    check_named_volumes_survive_removal(course)


def deploy_without_deploy_section(course: Course) -> None:
    output = course.deploy_and_wait("todo", "todo-list/v1.yml")
    assert output.startswith("created network todo_default\n")
    assert f"\ncreated {WEB}\n" in output
    assert [row[:2] for row in course.rows("stack", "ls")] == [["todo", "1"]]
    (service,) = course.rows("stack", "services", "todo")
    assert service[1:6] == [WEB, "replicated", "1/1", "diamol/ch06-todo-list", "*:8080->80/tcp"]
    assert course.page(TODO_PORT, "/new/bread") == "To do: bread"


def add_replicas_and_limits(course: Course) -> None:
    course.deploy_and_wait("todo", "todo-list/v2.yml")
    assert [(row[1], row[5].split()[0]) for row in course.rows("service", "ps", WEB)] == [
        (f"{WEB}.1", "Running"),
        (f"\\_ {WEB}.1", "Shutdown"),
        (f"{WEB}.2", "Running"),
    ]
    for container in course.containers(WEB):
        host = course.docker.inspect(container)["HostConfig"]
        assert (host["NanoCpus"], host["Memory"]) == (500_000_000, 100 * 1024 * 1024)


def remove_stack_by_name(course: Course) -> None:
    course.skep("stack", "rm", "todo")
    assert course.rows("stack", "ls") == []
    assert "todo_default" not in course.skep("network", "ls")
    assert course.containers(WEB) == []


def add_config(course: Course) -> None:
    course.skep("config", "create", CONFIG, file_of("todo-list/config.json"))
    assert '"Provider": "Postgres"' in course.skep("config", "inspect", "--pretty", CONFIG)
    course.deploy_and_wait("todo", "todo-list/v3.yml")
    assert course.services("todo") == {WEB: "1/1", DB: "1/1"}
    assert course.page(TODO_PORT, "/list", status=500) == "no database"


def add_secret(course: Course) -> None:
    course.skep("secret", "create", SECRET, file_of("todo-list/secrets.json"))
    output = course.skep("secret", "inspect", "--pretty", SECRET)
    assert SECRET in output
    assert "ToDoDb" not in output
    course.deploy_and_wait("todo", "todo-list/v4.yml")
    assert course.page(TODO_PORT, "/list") == "To do:"
    content = course.skep("exec", WEB, "cat", "/app/config/secrets.json")
    assert f"Password={DATABASE_PASSWORD};" in content


def add_volume_on_labeled_nodes(course: Course) -> None:
    nodes = course.skep("node", "ls", "-q").split()
    course.skep("node", "update", "--label-add", "storage=raid", *nodes)
    assert VOLUME not in course.skep("volume", "ls", "-q")
    # The named volume takes the place of the anonymous one that the image declares.
    assert "--accept-new-storage" in course.deploy("todo", "todo-list/v5.yml").stderr
    course.deploy_and_wait("todo", "todo-list/v5.yml", flags=("--accept-new-storage",))
    assert VOLUME in course.skep("volume", "ls", "-q")
    assert course.page(TODO_PORT, "/new/milk") == "To do: milk"


def upgrade_database(course: Course) -> None:
    web, nodes = course.containers(WEB), course.net.nodes_of(DB)
    course.deploy_and_wait("todo", "todo-list/v6.yml")
    assert course.page(TODO_PORT, "/list") == "To do: milk"
    assert course.net.nodes_of(DB) == nodes
    assert course.containers(WEB) == web, "the web service must not be restarted"
    new, old, *_ = course.rows("service", "ps", DB)
    assert (new[2], old[2]) == ("diamol/postgres:11.6", "diamol/postgres:11.5")


def check_named_volumes_survive_removal(course: Course) -> None:
    course.skep("stack", "rm", "todo")
    # The first database stored its data in the anonymous volume that its image declares.
    [anonymous] = set(course.skep("volume", "ls", "-q").split()) - {VOLUME}
    course.skep("volume", "rm", "--force", anonymous)
    eventually(lambda: course.volumes() == [VOLUME], GONE_S, "the other volumes are removed")
    course.deploy_and_wait("todo", "todo-list/v6.yml")
    assert course.page(TODO_PORT, "/list") == "To do: milk"


def test_gallery_stack_deploys_in_one_step(course: Course) -> None:
    course.deploy_and_wait("gallery", "image-gallery/chapter13.yml")
    assert course.services("gallery") == {
        "gallery_accesslog": "3/3",
        "gallery_iotd": "5/5",
        "gallery_image-gallery": "2/2",
    }
    assert re.search(r" image-gallery-prod +overlay ", course.skep("network", "ls"))
    for node in course.net.workers:
        assert course.page(IMAGES_PORT, node=node) == "Comet"
        assert course.page(GALLERY_PORT, node=node).startswith("Comet, logged, by ")
