"""Stack files at the command line: several of them, their variables, and what they mean."""

from __future__ import annotations

import io
import json
import sys
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from tests.support.inprocess import Hold
from tests.support.inprocess.shell import STACK, Shell

OVER = "services: {web: {deploy: {replicas: 5}}, clock: {command: 'tick ${SPEED:-1}'}}"


def stdin(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))


def config(shell: Shell, line: str) -> Any:
    assert shell.skep(f"stack config --format json {line}") == 0, shell.err
    return json.loads(shell.out)


@pytest.mark.parametrize("flag", ["-c", "-f", "--compose-file", "--file"])
def test_later_files_are_merged_over_earlier_ones(shell: Shell, flag: str) -> None:
    first, second = shell.file(STACK), shell.file(OVER, "over.yml")
    assert shell.skep(f"stack deploy -d {flag} {first} {flag} {second}") == 0, shell.err
    rows = {row["name"]: row for row in shell.rows("service ls")}
    assert sorted(map(str, rows)) == ["shop_clock", "shop_web"]
    assert "5" in str(rows["shop_web"])


def test_the_same_files_again_change_nothing(shell: Shell) -> None:
    line = f"-c {shell.file(STACK)} -c {shell.file(OVER, 'over.yml')}"
    assert shell.skep(f"stack deploy -d {line}") == 0
    assert shell.skep(f"stack deploy -d {line}") == 0
    assert shell.err == "unchanged shop_web\nunchanged shop_clock\n"
    # Nor does the one file that means the same.
    assert shell.skep(f"stack config {line}") == 0
    assert shell.skep(f"stack deploy -d -c {shell.file(shell.out, 'whole.yml')}") == 0
    assert shell.err == "unchanged shop_web\nunchanged shop_clock\n"


def test_a_redeploy_keeps_what_was_scaled_unless_the_file_names_a_number(shell: Shell) -> None:
    unsaid = shell.file("name: s\nservices: {web: {command: serve}}")
    assert shell.skep(f"stack deploy -d -c {unsaid}") == 0
    assert shell.skep("service scale -d s_web=4") == 0
    assert shell.skep(f"stack deploy -c {unsaid}") == 0
    assert shell.err.startswith("unchanged s_web\n")
    assert "s_web 4/4: running" in shell.err
    # Nor does the one file that means the same change it.
    assert shell.skep(f"stack config -c {unsaid}") == 0
    assert shell.skep(f"stack deploy -d -c {shell.file(shell.out, 'whole.yml')}") == 0
    assert shell.err == "unchanged s_web\n"
    one = shell.file("services: {web: {deploy: {replicas: 1}}}", "one.yml")
    assert shell.skep(f"stack deploy -d -c {unsaid} -c {one}") == 0
    assert shell.err == (
        "updated s_web\nscaled s_web down from 4 to 1 to match the stack file; omit 'replicas' to "
        "keep the current count\n"
    )


def test_config_prints_what_the_files_mean(shell: Shell) -> None:
    line = f"-c {shell.file(STACK)} -c {shell.file(OVER, 'over.yml')}"
    assert shell.skep(f"stack config {line}") == 0
    assert shell.err == ""
    assert shell.out == (
        "name: shop\n"
        "services:\n"
        "  web:\n"
        "    command:\n"
        "    - serve\n"
        "    ports:\n"
        "    - target: 80\n"
        "      published: 8080\n"
        "      protocol: tcp\n"
        "      mode: ingress\n"
        "    deploy:\n"
        "      mode: replicated\n"
        "      replicas: 5\n"
        "  clock:\n"
        "    command:\n"
        "    - tick\n"
        "    - '1'\n"
        "    deploy:\n"
        "      mode: replicated\n"
    )
    assert config(shell, line)["services"]["clock"]["command"] == ["tick", "1"]
    found = config(shell, f"--no-interpolate {line} other")
    assert found["name"] == "other"
    assert found["services"]["clock"] == {"command": "tick ${SPEED:-1}"}
    assert shell.cluster.transport.calls == []


def test_images_run_in_containers_where_the_default_is_processes(shell: Shell) -> None:
    cluster = shell.cluster
    with_docker = cluster.node("w1")
    for node in cluster.all(Node):
        cluster.put(node, description=replace(node.description, engines=("process",)))
    path = shell.file("services: {web: {image: busybox, command: id}}")
    assert shell.skep(f"stack deploy -d -c {path}") == 2
    assert f"{path}:1:25: this image requires a container engine, but no node has one" in shell.err
    assert not cluster.all(Service)
    cluster.put(with_docker)
    assert shell.skep(f"stack deploy -d -c {path}") == 0, shell.err
    (service,) = shell.cluster.all(Service)
    assert service.spec.task.engine == "docker"


def test_config_reads_images_alone_as_containers(shell: Shell) -> None:
    image = shell.file("services: {a: {image: a, labels: {b: c}, container_name: a}}")
    assert config(shell, f"-c {image}")["x-engine"] == "docker"
    assert shell.err.count("container_name") == 1
    assert config(shell, f"--engine process -c {image}")["x-engine"] == "docker"
    process = shell.file("services: {a: {image: a, x-engine: process}}")
    assert shell.skep(f"stack config -c {process}") == 2
    assert "engine 'process' does not support 'image without command'" in shell.err
    assert "x-engine" not in config(shell, f"-c {shell.file('services: {a: {command: a}}')}")
    # With another mistake, it is told what is wrong for containers alone.
    assert shell.skep(f"stack config -c {shell.file('services: {a: {image: a, prts: []}}')}") == 2
    assert "prts" in shell.err
    assert "engine 'process'" not in shell.err
    path = shell.file("services: {a: {image: 'a:'}}")
    assert shell.skep(f"stack config --strict -c {path}") == 2
    assert "is not a valid image name" in shell.err


UNFIT = {
    "no image": ("a: {environment: {A: b}}", "requires an image; add 'image'"),
    "network": (
        "a: {image: a, networks: [back]}",
        "network 'back' is not defined in the top-level 'networks:'",
    ),
    "secret": (
        "a: {image: a, secrets: [key]}",
        "secret 'key' is not defined in the top-level 'secrets:'",
    ),
    "config": (
        "a: {image: a, configs: [site]}",
        "config 'site' is not defined in the top-level 'configs:'",
    ),
    "volume": (
        "a: {image: a, volumes: ['data:/a']}",
        "volume 'data' is not defined in the top-level 'volumes:'",
    ),
    "node": (
        "a: {image: a, deploy: {placement: {constraints: ['node.hostname==$NONE']}}}",
        "'' is not a valid value",
    ),
    "host": ("a: {image: a, extra_hosts: ['db:$NONE']}", "invalid extra host"),
    "port": ("a: {image: a, ports: ['80:80', '80:81']}", "port 80 is already published"),
}


@pytest.mark.parametrize("name", UNFIT)
def test_config_warns_of_what_a_deployment_refuses(shell: Shell, name: str) -> None:
    service, error = UNFIT[name]
    path = shell.file(f"x-engine: docker\nservices: {{b: {{image: b}}, {service}}}")
    assert list(config(shell, f"-c {path}")["services"]) == ["b", "a"]
    (line,) = (line for line in shell.err.splitlines() if error in line)
    assert line.startswith(f"skep: warning: {path}:2:")
    assert line.endswith("('skep stack deploy' rejects this)")
    for refusing in ("stack config --strict", "stack config -q", "stack deploy"):
        assert shell.skep(f"{refusing} -c {path}") == 2
        assert shell.out == ""
        (line,) = (line for line in shell.err.splitlines() if error in line)
        assert line.startswith(f"skep: error: {path}:2:")
    assert shell.rows("service ls") == []


def test_config_takes_the_engine_for_which_less_is_refused(shell: Shell) -> None:
    twice = "services: {a: {command: a, ports: ['80:80', '80:81']}, b: {command: b}}"
    assert "x-engine" not in config(shell, f"-c {shell.file(twice)}")
    assert shell.err.count("warning") == 1
    # An override has neither a command nor an image, and its labels are a container's.
    over = config(shell, f"-c {shell.file('services: {a: {labels: {a: b}}}')}")
    assert over["services"]["a"]["labels"] == {"a": "b"}
    assert shell.err.count("warning") == 1


def test_quiet_config_only_checks(shell: Shell) -> None:
    assert shell.skep(f"stack config -q -c {shell.file(STACK)}") == 0
    assert (shell.out, shell.err) == ("", "")
    path = shell.file("services: {a: {comand: x}}")
    assert shell.skep(f"stack config -q -c {path}") == 2
    assert shell.skep(f"stack config -q --no-interpolate -c {path}") == 0
    assert shell.skep(f"stack config -q --no-interpolate -c {shell.file('[a]')}") == 2
    assert shell.skep("stack config") == 2


def test_all_that_is_wrong_is_told_a_line_each(shell: Shell) -> None:
    first = shell.file(STACK)
    second = shell.file("services:\n  web: {deploy: {replicas: x}, user: [a]}\n", "over.yml")
    assert shell.skep(f"stack deploy -c {first} -c {second}") == 2
    assert shell.err == (
        f"skep: error: {second}:2:28: replicas: 'x' is not an integer\nskep: error: "
        f"{second}:2:38: user must be a string, got a list\n"
    )
    assert shell.cluster.transport.methods() == ["GetCluster", "ListNodes"]
    assert shell.skep(f"up {second}") == 2
    assert len(shell.err.splitlines()) == 3


def test_stdin_is_read_once(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    stdin(monkeypatch, OVER)
    assert config(shell, f"-c {shell.file(STACK)} -c -")["services"]["web"]["deploy"] == {
        "mode": "replicated",
        "replicas": 5,
    }
    assert shell.skep("stack config -c - -c -") == 2
    assert (
        shell.err == "skep: error: cannot read stdin ('-') more than once; specify a file instead\n"
    )
    stdin(monkeypatch, STACK)
    assert config(shell, "-c -")["name"] == "stack"


def test_a_deploy_guesses_no_name(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    path = shell.file(STACK, "docker-compose.prod.yml")
    assert config(shell, f"-c {path}")["name"] == "docker-compose-prod"
    assert shell.skep(f"stack deploy -d -c {path}") == 2
    line = f"skep stack deploy -c {path} docker-compose-prod"
    assert shell.err == (
        f"skep: error: {path}: the stack has no name; add 'name:' to the file, or pass a name: "
        f"{line}\n"
    )
    assert shell.skep(f"{line.removeprefix('skep ')} -d") == 0
    stdin(monkeypatch, STACK)
    assert shell.skep("stack deploy -d -c -") == 2
    assert "stdin: the stack has no name" in shell.err
    named = shell.file("name: a-b\nservices: {a: {command: x}}", "a.b.yml")
    assert shell.skep(f"stack deploy -d -c {named}") == 0


def test_a_file_from_powershell_is_read(shell: Shell) -> None:
    (shell.folder / "shop.yml").write_bytes(STACK.encode("utf-16"))
    assert config(shell, f"-c {shell.folder}/shop.yml")["name"] == "shop"


def test_variables_beside_the_first_file_are_read(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    (shell.folder / "sub").mkdir()
    first = shell.file("services: {a: {command: '$A $B', environment: [C]}}")
    shell.file("A=dot\nB=dot\nC=${A}c", ".env")
    shell.file("A=sub", "sub/.env")
    second = shell.file("services: {a: {user: $A}}", "sub/over.yml")
    monkeypatch.setenv("B", "shell")
    assert config(shell, f"-c {first} -c {second}")["services"]["a"] == {
        "command": ["dot", "shell"],
        "environment": {"C": "dotc"},
        "user": "dot",
        "deploy": {"mode": "replicated"},
    }
    # A named file is read instead of it, and the last one counts.
    env = f"--env-file {shell.file('A=one', 'one.env')} --env-file {shell.file('A=${A}2', 'two')}"
    assert config(shell, f"-c {first} {env}")["services"]["a"]["command"] == ["one2", "shell"]


def test_variables_that_can_not_be_read_are_refused(shell: Shell) -> None:
    first = shell.file(STACK)
    assert shell.skep(f"stack deploy -c {first} --env-file /nowhere/x") == 2
    assert shell.err == "skep: error: /nowhere/x: No such file or directory\n"
    path = shell.file("A='1", "bad.env")
    assert shell.skep(f"stack deploy -c {first} --env-file {path}") == 2
    assert shell.err == f"skep: error: {path}:1:3: unterminated quoted value; add a closing '\n"
    assert shell.skep(f"stack deploy -c {shell.folder}") == 2
    assert shell.err == f"skep: error: {shell.folder}: Is a directory\n"


def test_what_is_odd_is_told_before_the_deploy(shell: Shell) -> None:
    path = shell.file(
        "services:\n  a: {command: x, deploy: {update_config: {order: start-first}}}\n"
    )
    assert shell.skep(f"stack deploy -d -c {path}") == 0
    first, second, third = shell.err.splitlines()
    assert first.startswith(f"skep: warning: {path}:2:51: start-first without a healthcheck")
    assert (second, third) == ("created network shop_default", "created shop_a")


def test_what_a_manager_refuses_names_the_file_that_the_service_is_in(shell: Shell) -> None:
    assert shell.skep("service create --name api -p 8081:80 -- serve") == 0
    second = shell.file("services:\n  more: {command: x, ports: ['8081:80']}\n", "over.yml")
    assert shell.skep(f"stack deploy -c {shell.file(STACK)} -c {second}") == 5
    assert shell.err.startswith(f"skep: error: {second}:2:3: service 'shop_more': port 8081/tcp is")


def test_config_prints_files_that_a_new_cluster_can_be_given(shell: Shell) -> None:
    site = shell.file("listen 80;", "site.conf")
    text = (
        "services: {web: {image: a, configs: [site]}}\n"
        "configs: {site: {file: site.conf}, unused: {external: true}}\n"
    )
    found = config(shell, f"-c {shell.file(text)}")
    assert found["configs"] == {"site": {"file": site}}
    again = shell.file(shell.out, "again.json")
    assert config(shell, f"-c {again}") == found


def test_an_odd_line_beside_the_stack_file_stops_nothing(shell: Shell) -> None:
    env = shell.file("A=1\nthis is odd\nB=$(x) 5$\n", ".env")
    path = shell.file("services: {web: {command: 'run $A $B'}}")
    assert config(shell, f"-c {path}")["services"]["web"]["command"] == ["run", "1", "$$(x)", "5$$"]
    assert "missing '=' after 'this'; skipping this line" in shell.err
    assert shell.skep(f"stack config --env-file {env} -c {path}") == 2


def test_an_unset_variable_is_named_before_the_error_that_it_causes(shell: Shell) -> None:
    stack = "services: {web: {command: x}}\nconfigs: {a: {name: 'a-${NO}', content: x}}\n"
    assert shell.skep(f"stack deploy -c {shell.file(stack)} s") == 2
    warnings, _, error = shell.err.partition("skep: error: ")
    assert "variable 'NO' is not set" in warnings
    assert "invalid name 'a-'" in error


def test_a_folder_s_own_files_are_found_as_by_compose(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = shell.folder / "My App"
    (app / "src").mkdir(parents=True)
    shell.folder = app
    monkeypatch.chdir(app / "src")
    assert shell.skep("deploy -d") == 2
    assert "no compose.yaml found in this directory or any parent" in shell.err
    shell.file(
        "services: {web: {command: serve}, more: {command: x, profiles: [p]}}", "compose.yaml"
    )
    shell.file("services: {web: {deploy: {replicas: 3}}}", "compose.override.yml")
    assert shell.skep("deploy -d --profile p") == 0, shell.err
    assert shell.err.startswith("reading ../compose.yaml and ../compose.override.yml\n")
    rows = {str(row["name"]): str(row) for row in shell.rows("service ls")}
    assert rows.keys() == {"myapp_web", "myapp_more"}
    assert "3" in rows["myapp_web"]
    # A .env names others, and the stack.
    shell.file("services: {web: {command: serve}}", "other.yaml")
    shell.file("COMPOSE_FILE=other.yaml\nCOMPOSE_PROJECT_NAME=named\n", ".env")
    monkeypatch.chdir(app)
    found = config(shell, "")
    assert (found["name"], found["services"]["web"]["command"]) == ("named", ["serve"])


def test_a_warning_is_shown_once_and_not_again_at_the_next_deploy(shell: Shell) -> None:
    text = "services:\n  a: {command: x, links: [b]}\n  b: {command: x, links: [a]}\n"
    line = f"stack deploy -d -c {shell.file(text)}"
    assert shell.skep(line) == 0, shell.err
    assert shell.err.count("'links' is ignored") == 1
    assert "shop.yml:2:19: 'links'" in shell.err
    assert "(and 1 other location)" in shell.err
    shell.file(f"# moved\n{text}  c: {{command: x, attach: true}}\n")
    assert shell.skep(line) == 0
    assert "'links' has" not in shell.err
    assert "'attach' is ignored" in shell.err
    assert "1 warning is unchanged since the last deploy; run 'skep stack config'" in shell.err
    # Of a file that can't be deployed, all are shown.
    shell.file(f"{text}  d: {{portz: 1}}\n")
    assert shell.skep(line) == 2
    assert shell.err.count("'links' is ignored") == 2


def test_a_stack_returns_to_an_earlier_revision_as_a_whole(shell: Shell) -> None:
    line = f"stack deploy -d -c {shell.file(STACK)}"
    assert shell.skep(line) == 0
    shell.file("services: {web: {command: serve new, ports: ['8080:80']}, extra: {command: x}}")
    assert shell.skep(f"{line} --prune") == 0
    assert shell.skep("stack wait shop") == 0
    rows = shell.rows("stack history shop")
    assert [row["revision"] for row in rows] == [2, 1]
    changes = "shop_web: command; shop_extra added; shop_clock removed"
    assert rows[0]["changes"] == changes
    assert shell.skep("stack diff shop") == 0
    assert "shop_web:\n" in shell.out
    assert "+ shop_extra added" in shell.out
    assert shell.skep("stack diff shop --format json") == 0
    found = json.loads(shell.out)
    assert (found["from"], found["to"]) == (1, 2)
    assert shell.skep("stack diff shop --live") == 0
    assert shell.out == "shop: revision 2 to live services\nno differences\n"
    assert shell.skep("service update -d --label-add by=hand shop_web") == 0
    assert shell.skep("stack diff shop --live") == 0
    assert "by" in shell.out
    assert shell.skep("stack show shop --revision 1") == 0
    assert "command: [tick]" in shell.out or "- tick" in shell.out
    assert shell.skep("stack rollback shop -d") == 0, shell.err
    assert "rolling back shop as revision 3" in shell.err
    assert "removed shop_extra" in shell.err
    assert shell.rows("stack history shop")[0]["revision"] == 3
    assert shell.skep("stack rollback shop --to 9") == 1
    assert "revision 9 of stack 'shop' not found; available revisions: 3, 2, 1" in shell.err


def test_only_a_deploy_that_has_changed_something_can_be_taken_back(shell: Shell) -> None:
    line = f"stack deploy --timeout 5s -c {shell.file(STACK)}"
    proposal = "skep stack rollback shop --to 1"
    shell.cluster.agents.script(None, Hold())
    assert shell.skep(line) == 3
    assert "stack rollback" not in shell.err
    shell.file(STACK.replace("tick", "tock"))
    assert shell.skep(line) == 3
    assert proposal in shell.err
    assert shell.skep(line) == 3
    assert proposal not in shell.err
