"""What people who come from Docker rely on: each of these was read in another way once."""

from __future__ import annotations

import json

import pytest

from skep.domain.options.templates import TemplateValues, expand_run
from skep.domain.spec.service import FailureAction, HealthCheck, PortMode, RestartCondition
from skep.stackfile import stack_values
from tests.unit.stackfile.files import container, load, refused


def command(*lines: str) -> tuple[str, ...]:
    return load(container("command: |", *(f"  {line}" for line in lines))).only.task.run.args


def test_a_backslash_in_double_quotes_is_taken_away() -> None:
    found = load(container(r'command: sh -c "echo \$$HOME \`date\` \n"')).only.task.run
    assert found.args == ("sh", "-c", "echo $HOME `date` n")


def test_comments_in_a_command_of_several_lines_are_no_arguments() -> None:
    assert command("serve", "# it's quick", "--fast # really", "--name=a#b") == (
        *("serve", "--fast", "--name=a#b"),
    )


def test_a_hash_in_a_command_of_one_line_is_a_word() -> None:
    assert load(container("command: 'grep # file'")).only.task.run.args == ("grep", "#", "file")


def test_configs_and_secrets_from_files_come_out_as_they_went_in() -> None:
    text = container(
        "configs: [site]",
        "secrets: [key]",
        top="""\
            configs: {site: {file: site.conf, labels: {a: b}}}
            secrets: {key: {environment: KEY}}
            """,
    )
    found = load(text, KEY="hidden")
    values = stack_values(found.spec, found.read.origins)
    assert values["configs"] == {"site": {"file": "/srv/site.conf", "labels": {"a": "b"}}}
    assert values["secrets"] == {"key": {"environment": "KEY"}}


def test_extra_hosts_as_a_list_and_as_a_map_are_all_there() -> None:
    found = load(
        container("extra_hosts: ['h:2.2.2.2', 'i:3.3.3.3']"),
        "services: {a: {extra_hosts: {h: 4.4.4.4, j: [5.5.5.5, 6.6.6.6]}}}",
    ).only.task.run.container
    assert found.extra_hosts == (
        *("h:2.2.2.2", "i:3.3.3.3", "h:4.4.4.4", "j:5.5.5.5", "j:6.6.6.6"),
    )


@pytest.mark.parametrize("port", ["{target: 80, published: 90}", "'90:80'"])
def test_a_port_without_a_mode_is_one_of_every_node_again(port: str) -> None:
    base = container("ports: [{target: 80, published: 90, mode: host}]")
    (found,) = load(base, f"services: {{a: {{ports: [{port}]}}}}").only.ports
    assert found.mode is PortMode.INGRESS


def test_a_name_alone_in_a_file_of_variables_has_the_value_of_the_environment() -> None:
    text = container("env_file: names.env")
    assert load(text, A="1").only.task.run.env == (("A", "1"), ("B", "2"))
    assert load(text).only.task.run.env == (("B", "2"),)


def test_a_name_alone_unsets_what_a_file_of_variables_says() -> None:
    text = container("env_file: web.env", "environment: {A: }")
    assert load(text).only.task.run.env == (("B", "1-2"),)
    assert load(text, A="3").only.task.run.env == (("A", "3"), ("B", "3-2"))


@pytest.mark.parametrize("key", ["command", "entrypoint"])
def test_an_empty_command_is_the_images_own_again(key: str) -> None:
    found = load(container(f"{key}: [a]"), f"services: {{a: {{{key}: }}}}").only.task.run
    assert (found.command, found.args) == ((), ())


def test_the_stacks_name_is_a_variable() -> None:
    text = container("hostname: $COMPOSE_PROJECT_NAME", "environment: [COMPOSE_PROJECT_NAME]")
    found = load(text, COMPOSE_PROJECT_NAME="other").only.task.run
    assert (found.container.hostname, found.env) == ("shop", (("COMPOSE_PROJECT_NAME", "shop"),))


@pytest.mark.parametrize("kind", ["configs", "secrets", "networks", "volumes"])
def test_what_becomes_external_keeps_nothing_but_its_name(kind: str) -> None:
    own = {"networks": "driver: overlay", "volumes": "driver: local"}.get(kind, "file: site.conf")
    use = "k:/k" if kind == "volumes" else "k"
    base = container(f"{kind}: ['{use}']", top=f"{kind}: {{k: {{{own}, name: one}}}}")
    found = load(base, f"{kind}: {{k: {{external: true}}}}")
    assert not found.warnings
    assert (found.spec.networks, found.read.configs, found.read.secrets) in (
        ((), (), ()),
        (load(container()).spec.networks, (), ()),
    )
    assert "one" in str(found.only.task)


def test_what_stands_beside_external_is_told() -> None:
    text = container("networks: [n]", top="networks: {n: {external: true, driver: overlay}}")
    assert load(text).warnings == (
        "a.yml:6:40: 'driver' is ignored because an external network already exists; remove this "
        "key or 'external'",
    )
    text = container("volumes: ['v:/v']", top="volumes: {v: {external: true, driver: local}}")
    assert "cannot be set on an external volume" in refused(text)[0]


# ------------------------------------------------------------- what was refused without need


def test_a_rollback_that_is_to_be_rolled_back_is_paused() -> None:
    found = load(container("deploy: {rollback_config: {failure_action: rollback}}"))
    assert found.only.rollback.failure_action is FailureAction.PAUSE
    assert found.warnings == (
        "a.yml:5:48: a failed rollback cannot be rolled back; using 'pause' instead",
    )


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("'0.0.0.0:8080:80'", [(8080, 80)]),
        ("'8080-8081:80'", [(8080, 80), (8081, 80)]),
        ("{target: 80, published: 8080-8081}", [(8080, 80), (8081, 80)]),
        ("'80:80/tcp/udp'", [(80, 80)]),
        ("{target: 80, app_protocol: http}", [(None, 80)]),
    ],
)
def test_ports_as_others_write_them(port: str, expected: list[tuple[int | None, int]]) -> None:
    ports = load(container(f"ports: [{port}]")).only.ports
    assert [(each.published, each.target) for each in ports] == expected


def test_health_checks_that_say_nothing_are_the_images_own() -> None:
    lines = "test: [], interval: 0s, timeout: 0s, start_period: 0s, retries: 0"
    assert load(container(f"healthcheck: {{{lines}}}")).only.task.run.health == HealthCheck(test=())


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("networks: {default: {ipv4_address: 10.0.0.5}}", "'ipv4_address' is ignored"),
        ("mac_address: 02:42:ac:11:65:43", "assigns MAC addresses"),
        (
            "deploy: {labels: ['a.b: c']}",
            "ignoring invalid label name 'a.b: c'; use a.b=c",
        ),
        (
            "deploy: {placement: {preferences: [{spread: node.os}]}}",
            "'node.os' is ignored because it is not a node label",
        ),
        (
            "deploy: {resources: {reservations: {generic_resources: [{kind: gpu}]}}}",
            "'generic_resources' is ignored",
        ),
        ("volumes: ['/a:/b:r0']", "ignoring unknown mount option 'r0'"),
    ],
)
def test_what_swarm_does_not_heed_is_told(line: str, warning: str) -> None:
    found = load(container(line))
    assert len(found.warnings) == 1
    assert warning in found.warnings[0]


def test_a_bridge_of_one_machine_spans_all_of_them() -> None:
    found = load(container("networks: [n]", top="networks: {n: {driver: bridge}}"))
    assert found.spec.networks[0].driver == "overlay"
    assert "bridge networks are limited to one host" in found.warnings[0]


def test_the_bridge_of_a_node_beside_ports_and_other_networks() -> None:
    top = "networks: {bridge: {external: true}, n: }"
    published = load(container("networks: [bridge]", "ports: ['80:80']", top=top))
    assert [use.network for use in published.only.task.networks] == ["shop_default"]
    assert "network 'bridge' is a node-local network" in published.warnings[0]
    beside = load(container("networks: [bridge, n]", top=top))
    assert [use.network for use in beside.only.task.networks] == ["shop_n"]
    alone = load(container("networks: [bridge]", top=top)).only.task
    assert (alone.networks, alone.run.container.network_mode) == ((), "bridge")


def test_network_mode_bridge_beside_ports() -> None:
    found = load(container("network_mode: bridge", "ports: ['80:80']"))
    assert found.only.task.run.container.network_mode == ""
    assert [use.network for use in found.only.task.networks] == ["shop_default"]
    assert [port.target for port in found.only.ports] == [80]
    (warning,) = found.warnings
    assert warning.startswith("a.yml:5:19: network_mode is ignored: published ports route to tasks")


@pytest.mark.parametrize(
    ("word", "condition"),
    [
        ("always", RestartCondition.ANY),
        ("unless-stopped", RestartCondition.ANY),
        ("'no'", RestartCondition.NONE),
        ("on_failure", RestartCondition.ON_FAILURE),
    ],
)
def test_conditions_by_their_other_names(word: str, condition: RestartCondition) -> None:
    found = load(container(f"deploy: {{restart_policy: {{condition: {word}}}}}"))
    assert found.only.task.restart.condition is condition


def test_ports_of_a_service_with_its_nodes_network_are_told_to_do_nothing() -> None:
    found = load(container("network_mode: host", "ports: ['80:80']"))
    assert (found.only.ports, found.only.task.run.container.network_mode) == ((), "host")
    assert "a.yml:6:12: 'ports' is ignored" in found.warnings[0]


def test_labels_of_engines_are_constraints() -> None:
    found = load(container("deploy: {placement: {constraints: [engine.labels.disk == ssd]}}"))
    assert found.only.task.placement.constraints == ("engine.labels.disk == ssd",)


def test_a_volume_with_a_name_of_one_letter_is_no_drive_of_windows() -> None:
    (mount,) = load(container("volumes: ['c:/data']", top="volumes: {c: }")).only.task.run.mounts
    assert (mount.source, mount.target) == ("shop_c", "/data")


# ------------------------------------------------------------------------------- templates

MEANT_FOR_OTHERS = """\
x-engine: docker
services:
  a:
    image: nginx:1
    entrypoint: ["report", "{{"]
    command: docker ps --format {{.Names}}
    labels: {rule: "{{ .Name }}.example.com"}
    extra_hosts: ["db:{{.Node.Address}}"]
    healthcheck: {test: "docker inspect -f '{{.State}}'"}
    environment: {SLOT: "{{.Task.Slot}}"}
"""


def test_braces_of_other_programs_stand_for_themselves() -> None:
    found = load(MEANT_FOR_OTHERS)
    run = expand_run(found.only.task.run, TemplateValues(task_slot="3"))
    assert run.command == ("report", "{{")
    assert run.args == ("docker", "ps", "--format", "{{.Names}}")
    assert run.container.labels == (("rule", "{{ .Name }}.example.com"),)
    assert run.container.extra_hosts == ("db:{{.Node.Address}}",)
    assert run.health is not None
    assert run.health.test[1] == "docker inspect -f '{{.State}}'"
    assert run.env == (("SLOT", "3"),)
    (service,) = stack_values(found.spec)["services"].values()
    assert service["command"] == ["docker", "ps", "--format", "{{.Names}}"]
    assert "x-template" not in service


def test_templates_of_a_container_where_it_asks_for_them() -> None:
    found = load(container("x-template: true", "command: serve {{.Task.Slot}} {{`{{`}}"))
    run = expand_run(found.only.task.run, TemplateValues(task_slot="3"))
    assert run.args == ("serve", "3", "{{")
    (service,) = stack_values(found.spec)["services"].values()
    assert service["x-template"] is True
    assert load(json.dumps(stack_values(found.spec))).spec == found.spec
    assert "unknown template" in refused(container("x-template: true", "command: a {{.x}}"))[0]


def test_a_process_has_templates_in_its_command() -> None:
    text = "services: {a: {command: 'serve {{.Task.Slot}}', x-template: %s}}"
    values = TemplateValues(task_slot="3")
    assert expand_run(load(text % "").only.task.run, values).args == ("serve", "3")
    plain = expand_run(load(text % "false").only.task.run, values)
    assert plain.args == ("serve", "{{.Task.Slot}}")


def test_a_config_that_is_a_template() -> None:
    text = container(
        "configs: [site]",
        "secrets: [key]",
        top="""\
            configs: {site: {content: 'id {{.Task.Slot}}', template_driver: golang}}
            secrets: {key: {file: site.conf, template_driver: golang}}
            """,
    )
    found = load(text)
    assert [file.is_template for file in found.read.configs] == [True]
    assert [file.is_template for file in found.read.secrets] == [True]
    values = stack_values(found.spec, found.read.origins)
    assert values["configs"]["site"]["template_driver"] == "golang"
    assert load(json.dumps({**values, "name": "shop"})).read.configs == found.read.configs


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("'127.0.0.1:8080:80'", ("127.0.0.1", 8080)),
        ("'[::1]:8080:80'", ("::1", 8080)),
        ("'127.0.0.1::80'", ("127.0.0.1", None)),
        ("'${UNSET}:80'", ("", None)),
        ("'[::]:8080:80'", ("", 8080)),
        ("{target: 80, published: 8080, host_ip: 127.0.0.1, mode: host}", ("127.0.0.1", 8080)),
    ],
)
def test_a_port_on_one_address(port: str, expected: tuple[str, int | None]) -> None:
    found = load(container(f"ports: [{port}]"))
    (published,) = found.only.ports
    assert (published.host_ip, published.published) == expected
    assert load(json.dumps(stack_values(found.spec))).spec == found.spec


def test_a_port_on_two_addresses() -> None:
    text = container("ports: ['127.0.0.1:80:80', '10.0.0.5:80:80']")
    assert [port.host_ip for port in load(text).only.ports] == ["127.0.0.1", "10.0.0.5"]
    over = "services: {a: {ports: ['127.0.0.1:80:80']}}"
    assert [port.host_ip for port in load(text, over).only.ports] == ["127.0.0.1", "10.0.0.5"]
    assert "already published" in refused(container("ports: ['127.0.0.1:80:80', '80:80']"))[0]
