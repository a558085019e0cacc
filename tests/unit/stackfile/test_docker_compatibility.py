"""Regression tests for stack file behavior that Docker users rely on."""

from __future__ import annotations

import json

import pytest

from skep.domain.options.templates import TemplateValues, expand_run
from skep.domain.spec.service import FailureAction, HealthCheck, PortMode, RestartCondition
from skep.stackfile import stack_values
from tests.unit.stackfile.files import container, load, load_errors


def command(*lines: str) -> tuple[str, ...]:
    return load(container("command: |", *(f"  {line}" for line in lines))).only.task.run.args


def test_backslash_in_double_quotes_is_removed() -> None:
    run = load(container(r'command: sh -c "echo \$$HOME \`date\` \n"')).only.task.run
    assert run.args == ("sh", "-c", "echo $HOME `date` n")


def test_comments_in_multiline_command_are_dropped() -> None:
    assert command("serve", "# it's quick", "--fast # really", "--name=a#b") == (
        *("serve", "--fast", "--name=a#b"),
    )


def test_hash_in_single_line_command_is_an_argument() -> None:
    assert load(container("command: 'grep # file'")).only.task.run.args == ("grep", "#", "file")


def test_config_and_secret_sources_round_trip() -> None:
    text = container(
        "configs: [site]",
        "secrets: [key]",
        top="""\
            configs: {site: {file: site.conf, labels: {a: b}}}
            secrets: {key: {environment: KEY}}
            """,
    )
    stack = load(text, KEY="hidden")
    values = stack_values(stack.spec, stack.read.origins)
    assert values["configs"] == {"site": {"file": "/srv/site.conf", "labels": {"a": "b"}}}
    assert values["secrets"] == {"key": {"environment": "KEY"}}


def test_extra_hosts_list_and_map_are_merged() -> None:
    settings = load(
        container("extra_hosts: ['h:2.2.2.2', 'i:3.3.3.3']"),
        "services: {a: {extra_hosts: {h: 4.4.4.4, j: [5.5.5.5, 6.6.6.6]}}}",
    ).only.task.run.container
    assert settings.extra_hosts == (
        *("h:2.2.2.2", "i:3.3.3.3", "h:4.4.4.4", "j:5.5.5.5", "j:6.6.6.6"),
    )


@pytest.mark.parametrize("port", ["{target: 80, published: 90}", "'90:80'"])
def test_overriding_port_without_mode_resets_it_to_ingress(port: str) -> None:
    base = container("ports: [{target: 80, published: 90, mode: host}]")
    (merged,) = load(base, f"services: {{a: {{ports: [{port}]}}}}").only.ports
    assert merged.mode is PortMode.INGRESS


def test_bare_name_in_env_file_takes_value_from_environment() -> None:
    text = container("env_file: names.env")
    assert load(text, A="1").only.task.run.env == (("A", "1"), ("B", "2"))
    assert load(text).only.task.run.env == (("B", "2"),)


def test_bare_name_in_environment_overrides_env_file() -> None:
    text = container("env_file: web.env", "environment: {A: }")
    assert load(text).only.task.run.env == (("B", "1-2"),)
    assert load(text, A="3").only.task.run.env == (("A", "3"), ("B", "3-2"))


@pytest.mark.parametrize("key", ["command", "entrypoint"])
def test_null_command_restores_image_default(key: str) -> None:
    run = load(container(f"{key}: [a]"), f"services: {{a: {{{key}: }}}}").only.task.run
    assert (run.command, run.args) == ((), ())


def test_compose_project_name_is_the_stack_name() -> None:
    text = container("hostname: $COMPOSE_PROJECT_NAME", "environment: [COMPOSE_PROJECT_NAME]")
    run = load(text, COMPOSE_PROJECT_NAME="other").only.task.run
    assert (run.container.hostname, run.env) == ("shop", (("COMPOSE_PROJECT_NAME", "shop"),))


@pytest.mark.parametrize("kind", ["configs", "secrets", "networks", "volumes"])
def test_overriding_with_external_keeps_only_the_name(kind: str) -> None:
    definition = {"networks": "driver: overlay", "volumes": "driver: local"}.get(
        kind, "file: site.conf"
    )
    use = "k:/k" if kind == "volumes" else "k"
    base = container(f"{kind}: ['{use}']", top=f"{kind}: {{k: {{{definition}, name: one}}}}")
    stack = load(base, f"{kind}: {{k: {{external: true}}}}")
    assert not stack.warnings
    assert (stack.spec.networks, stack.read.configs, stack.read.secrets) in (
        ((), (), ()),
        (load(container()).spec.networks, (), ()),
    )
    assert "one" in str(stack.only.task)


def test_keys_next_to_external_are_reported() -> None:
    text = container("networks: [n]", top="networks: {n: {external: true, driver: overlay}}")
    assert load(text).notes == (
        "a.yml:6:40: 'driver' is ignored because the network is external; remove this "
        "key or 'external'",
    )
    text = container("volumes: ['v:/v']", top="volumes: {v: {external: true, driver: local}}")
    assert "cannot be set on an external volume" in load_errors(text)[0]


# ------------------------------------------------------------------ input that Docker accepts


def test_rollback_failure_action_rollback_becomes_pause() -> None:
    stack = load(container("deploy: {rollback_config: {failure_action: rollback}}"))
    assert stack.only.rollback.failure_action is FailureAction.PAUSE
    assert stack.notes == (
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
def test_alternative_port_syntax(port: str, expected: list[tuple[int | None, int]]) -> None:
    ports = load(container(f"ports: [{port}]")).only.ports
    assert [(parsed.published, parsed.target) for parsed in ports] == expected


def test_zero_valued_health_check_inherits_from_image() -> None:
    lines = "test: [], interval: 0s, timeout: 0s, start_period: 0s, retries: 0"
    unset = ("interval_ns", "timeout_ns", "start_interval_ns", "retries")
    health = load(container(f"healthcheck: {{{lines}}}")).only.task.run.health
    assert health == HealthCheck(test=(), unset=unset)


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("networks: {default: {ipv4_address: 10.0.0.5}}", "cannot listen on it"),
        ("mac_address: 02:42:ac:11:65:43", "a different MAC address"),
        (
            "deploy: {labels: ['a.b: c']}",
            "ignoring invalid label name 'a.b: c'; use a.b=c",
        ),
        (
            "deploy: {placement: {preferences: [{spread: node.os}]}}",
            "'node.os' is ignored because it is not a node label",
        ),
        ("volumes: ['/a:/b:r0']", "ignoring unknown mount option 'r0'"),
    ],
)
def test_setting_that_swarm_ignores_produces_warning(line: str, warning: str) -> None:
    stack = load(container(line))
    assert len(stack.warnings) == 1
    assert warning in stack.warnings[0]


def test_bridge_network_becomes_overlay() -> None:
    stack = load(container("networks: [n]", top="networks: {n: {driver: bridge}}"))
    assert stack.spec.networks[0].driver == "overlay"
    assert "bridge networks are limited to one host" in stack.notes[0]


def test_default_bridge_is_dropped_if_combined_with_ports_or_networks() -> None:
    top = "networks: {bridge: {external: true}, n: }"
    published = load(container("networks: [bridge]", "ports: ['80:80']", top=top))
    assert [use.network for use in published.only.task.networks] == ["shop_default"]
    assert "network 'bridge' is a node-local network" in published.notes[0]
    combined = load(container("networks: [bridge, n]", top=top))
    assert [use.network for use in combined.only.task.networks] == ["shop_n"]
    alone = load(container("networks: [bridge]", top=top)).only.task
    assert (alone.networks, alone.run.container.network_mode) == ((), "bridge")


def test_network_mode_bridge_is_ignored_with_ports() -> None:
    stack = load(container("network_mode: bridge", "ports: ['80:80']"))
    assert stack.only.task.run.container.network_mode == ""
    assert [use.network for use in stack.only.task.networks] == ["shop_default"]
    assert [port.target for port in stack.only.ports] == [80]
    (warning,) = stack.notes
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
def test_restart_condition_aliases(word: str, condition: RestartCondition) -> None:
    stack = load(container(f"deploy: {{restart_policy: {{condition: {word}}}}}"))
    assert stack.only.task.restart.condition is condition


def test_ports_are_ignored_with_host_networking() -> None:
    stack = load(container("network_mode: host", "ports: ['80:80']"))
    assert (stack.only.ports, stack.only.task.run.container.network_mode) == ((), "host")
    assert "a.yml:6:12: 'ports' is ignored" in stack.notes[0]


def test_constraints_accept_engine_labels() -> None:
    stack = load(container("deploy: {placement: {constraints: [engine.labels.disk == ssd]}}"))
    assert stack.only.task.placement.constraints == ("engine.labels.disk == ssd",)


def test_single_letter_volume_name_is_not_a_windows_drive() -> None:
    (mount,) = load(container("volumes: ['c:/data']", top="volumes: {c: }")).only.task.run.mounts
    assert (mount.source, mount.target) == ("shop_c", "/data")


# ------------------------------------------------------------------------------- templates

FOREIGN_TEMPLATES = """\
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


def test_templates_for_other_tools_are_kept_literally() -> None:
    stack = load(FOREIGN_TEMPLATES)
    run = expand_run(stack.only.task.run, TemplateValues(task_slot="3"))
    assert run.command == ("report", "{{")
    assert run.args == ("docker", "ps", "--format", "{{.Names}}")
    assert run.container.labels == (("rule", "{{ .Name }}.example.com"),)
    assert run.container.extra_hosts == ("db:{{.Node.Address}}",)
    assert run.health is not None
    assert run.health.test[1] == "docker inspect -f '{{.State}}'"
    assert run.env == (("SLOT", "3"),)
    (service,) = stack_values(stack.spec)["services"].values()
    assert service["command"] == ["docker", "ps", "--format", "{{.Names}}"]
    assert "x-template" not in service


def test_x_template_enables_templates_in_container_command() -> None:
    stack = load(container("x-template: true", "command: serve {{.Task.Slot}} {{`{{`}}"))
    run = expand_run(stack.only.task.run, TemplateValues(task_slot="3"))
    assert run.args == ("serve", "3", "{{")
    (service,) = stack_values(stack.spec)["services"].values()
    assert service["x-template"] is True
    assert load(json.dumps(stack_values(stack.spec))).spec == stack.spec
    assert "unknown template" in load_errors(container("x-template: true", "command: a {{.x}}"))[0]


@pytest.mark.parametrize(
    "line",
    [
        "command: serve --name db-{{.Task.Slot}}",
        "x-ready: ping db-{{ .Task.Slot }}",
        """entrypoint: ['{{if eq .Task.Slot "1"}}seed{{else}}join{{end}}']""",
    ],
)
def test_task_template_that_is_not_expanded_causes_warning(line: str) -> None:
    (warning,) = load(container(line)).warnings
    assert "{{.Task.Slot}} is not expanded" in warning
    assert "x-template: true" in warning
    for choice in ("true", "false"):
        assert not load(container(line, f"x-template: {choice}")).warnings
    assert not load(FOREIGN_TEMPLATES).warnings


def test_task_template_in_plain_config_causes_warning() -> None:
    def list_warnings(config: str) -> tuple[str, ...]:
        return load(container("configs: [site]", top=f"configs: {{site: {config}}}")).warnings

    (warning,) = list_warnings("{content: 'id {{.Task.Slot}}'}")
    assert "template_driver: golang" in warning
    assert not list_warnings("{content: 'id {{.Task.Slot}}', template_driver: golang}")
    assert not list_warnings("{content: 'id {{.Name}}'}")


def test_process_command_expands_templates_by_default() -> None:
    text = "services: {a: {command: 'serve {{.Task.Slot}}', x-template: %s}}"
    values = TemplateValues(task_slot="3")
    assert expand_run(load(text % "").only.task.run, values).args == ("serve", "3")
    plain = expand_run(load(text % "false").only.task.run, values)
    assert plain.args == ("serve", "{{.Task.Slot}}")


def test_template_driver_marks_config_as_template() -> None:
    text = container(
        "configs: [site]",
        "secrets: [key]",
        top="""\
            configs: {site: {content: 'id {{.Task.Slot}}', template_driver: golang}}
            secrets: {key: {file: site.conf, template_driver: golang}}
            """,
    )
    stack = load(text)
    assert [file.is_template for file in stack.read.configs] == [True]
    assert [file.is_template for file in stack.read.secrets] == [True]
    values = stack_values(stack.spec, stack.read.origins)
    assert values["configs"]["site"]["template_driver"] == "golang"
    assert load(json.dumps({**values, "name": "shop"})).read.configs == stack.read.configs


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("'127.0.0.1:8080:80'", ("127.0.0.1", 8080)),
        ("'[::1]:8080:80'", ("::1", 8080)),
        ("'127.0.0.1::80'", ("127.0.0.1", None)),
        ("'${UNSET}:80'", ("", None)),
        ("'[::]:8080:80'", ("::", 8080)),
        ("'0.0.0.0:8080:80'", ("0.0.0.0", 8080)),
        ("{target: 80, published: 8080, host_ip: 127.0.0.1, mode: host}", ("127.0.0.1", 8080)),
    ],
)
def test_port_with_host_ip(port: str, expected: tuple[str, int | None]) -> None:
    stack = load(container(f"ports: [{port}]"))
    (published,) = stack.only.ports
    assert (published.host_ip, published.published) == expected
    assert load(json.dumps(stack_values(stack.spec))).spec == stack.spec


def test_same_port_on_two_addresses() -> None:
    text = container("ports: ['127.0.0.1:80:80', '10.0.0.5:80:80']")
    assert [port.host_ip for port in load(text).only.ports] == ["127.0.0.1", "10.0.0.5"]
    override = "services: {a: {ports: ['127.0.0.1:80:80']}}"
    assert [port.host_ip for port in load(text, override).only.ports] == ["127.0.0.1", "10.0.0.5"]
    assert "already published" in load_errors(container("ports: ['127.0.0.1:80:80', '80:80']"))[0]
