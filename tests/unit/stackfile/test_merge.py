"""Tests for merging multiple stack files, and for attributing errors to the right file."""

from __future__ import annotations

import pytest

from skep.domain.spec.service import Balance, NetworkSpec, NetworkUse, Port, PortMode
from skep.stackfile import (
    ReadOptions,
    StackFileError,
    StackText,
    raw_values,
    read,
    stack_values,
)
from skep.stackfile.nodes import NODE_LIMIT
from tests.unit.stackfile.files import load, load_errors, service, texts


def test_maps_are_deep_merged_and_scalars_replaced() -> None:
    spec = load(
        service("user: me", "deploy: {replicas: 1, restart_policy: {delay: 1s, condition: any}}"),
        service("deploy: {replicas: 2, restart_policy: {condition: none}}", command="user: you"),
    ).only
    assert (spec.task.run.args, spec.task.run.user, spec.replicas) == (("x",), "you", 2)
    assert (spec.task.restart.delay_ns, spec.task.restart.condition.value) == (10**9, "none")


def test_services_from_all_files_keep_their_order() -> None:
    stack = load(service(name="b"), service(name="a"), service(name="b", command="user: me"))
    assert [spec.name for spec in stack.spec.services] == ["shop_b", "shop_a"]
    assert stack.spec.services[0].task.run.user == "me"


def test_last_name_wins() -> None:
    files = texts("name: one\nversion: '2'\n" + service(), "name: two", "version: '3'")
    assert read(files, ReadOptions({})).spec.name == "two"
    assert read(files, ReadOptions({}, name="three")).spec.name == "three"


def test_lists_are_appended() -> None:
    spec = load(
        service("deploy: {placement: {constraints: [node.role==worker]}}"),
        service("deploy: {placement: {constraints: [node.labels.a==b]}}"),
    ).only
    assert spec.task.placement.constraints == ("node.role==worker", "node.labels.a==b")


def test_commands_and_health_tests_are_replaced() -> None:
    run = load(
        service("entrypoint: [a, b]", "healthcheck: {test: [CMD, c], retries: 7}"),
        service("entrypoint: d e", "healthcheck: {test: f}", command="command: [y]"),
    ).only.task.run
    assert (run.command, run.args) == (("d", "e"), ("y",))
    assert run.health
    assert (run.health.test, run.health.retries) == (("CMD-SHELL", "f"), 7)


@pytest.mark.parametrize("first", ["{A: 1, B: 2, C: 3}", "[A=1, B=2, C=3]"])
@pytest.mark.parametrize("second", ["{B: 9, C: , D: '4=4'}", "[B=9, C, D=4=4]"])
def test_variables_and_labels_are_merged_by_name_in_either_form(first: str, second: str) -> None:
    spec = load(
        service(f"environment: {first}", f"deploy: {{labels: {first}}}"),
        service(f"environment: {second}", f"deploy: {{labels: {second}}}"),
        C="mine",
    ).only
    assert spec.task.run.env == (("A", "1"), ("B", "9"), ("C", "mine"), ("D", "4=4"))
    assert spec.labels == (("A", "1"), ("B", "9"), ("C", ""), ("D", "4=4"))


def test_ports_are_merged_by_published_port() -> None:
    spec = load(
        service("ports: ['8080:80', '8000-8001:90-91', {target: 70, published: 7000, name: x}]"),
        service(
            "ports:",
            "  - {target: 80, published: '8080', mode: host}",
            "  - 8001:91/tcp",
            "  - '8082:81'",
            "  - {target: 70, published: 7000, x-balance: least_connections}",
        ),
    ).only
    # The later entry replaces the earlier one entirely, so omitted keys are reset.
    assert spec.ports == (
        Port(target=80, published=8080, mode=PortMode.HOST),
        Port(target=90, published=8000),
        Port(target=91, published=8001),
        Port(target=70, published=7000, balance=Balance.LEAST_CONNECTIONS),
        Port(target=81, published=8082),
    )


def test_port_conflict_between_files_names_both_locations() -> None:
    assert load_errors(service("ports: ['80:80']"), service("ports: ['80:81']")) == [
        "b.yml:4:13: port 80 is already published at a.yml:4:13; use a different port for one of "
        "them"
    ]


def test_changing_log_driver_discards_options() -> None:
    base = service("logging: {driver: json-file, options: {max-file: 9}}")
    merged = load(base, service("logging: {options: {max-size: 1m}}")).only.task.run.log
    replaced = load(base, service("logging: {driver: local}")).only.task.run.log
    assert (merged.max_files, merged.max_bytes, replaced.max_files) == (9, 2**20, 2)


def test_null_value_does_not_override() -> None:
    base = service("user: me", "deploy: {replicas: 3}")
    spec = load(base, "services: {a: {user: , environment: null, deploy: }}", "services: ~").only
    assert (spec.task.run.user, spec.task.run.args, spec.replicas) == ("me", ("x",), 3)


def test_reset_tag_removes_earlier_value() -> None:
    base = service(
        "user: me",
        "ports: ['80:80']",
        "environment: {A: 1, B: 2}",
        "deploy:",
        "  update_config: {parallelism: 5}",
    )
    override = service(
        "user: !reset null",
        "ports: !reset []",
        "environment: {A: !reset null}",
        "deploy: {update_config: !reset {}}",
    )
    spec = load(base, override).only
    assert (spec.task.run.user, spec.ports) == ("", ())
    assert spec.task.run.env == (("B", "2"),)
    assert spec.update.parallelism == 1
    # The tag also removes the value when there is only one file.
    assert load(service("user: !reset me", "cap_add: !reset [x]")).only.task.run.user == ""


def test_override_tag_replaces_earlier_value() -> None:
    base = service("ports: ['80:80']", "environment: {A: 1}", "user: me")
    spec = load(base, service("ports: !override ['81:81']", "environment: !override [B=2]")).only
    assert [port.published for port in spec.ports] == [81]
    assert (spec.task.run.env, spec.task.run.user) == ((("B", "2"),), "me")
    assert load(service("user: !override you")).only.task.run.user == "you"


@pytest.mark.parametrize(
    ("files", "replicas"),
    [
        ((service(),), None),
        ((service("deploy: {replicas: }"),), None),
        ((service("deploy: {replicas: 1}"),), 1),
        ((service("scale: 2"),), 2),
        ((service("deploy: {replicas: 3}"), service("deploy: {labels: {a: b}}")), 3),
        ((service(), service("deploy: {replicas: 3}")), 3),
        ((service("deploy: {replicas: 3}"), service("deploy: {replicas: !reset null}")), None),
    ],
)
def test_unspecified_replicas_keep_the_current_count(
    files: tuple[str, ...], replicas: int | None
) -> None:
    stack = load(*files)
    assert stack.only.replicas == (replicas or 1)
    assert stack.spec.preserve_replicas == (("shop_a",) if replicas is None else ())
    deployed = stack_values(stack.spec)["services"]["a"]["deploy"]
    assert deployed.get("replicas") == replicas


def test_errors_name_the_file_that_the_value_came_from() -> None:
    base = service("deploy: {replicas: x}", "stop_grace_period: 10")
    override = service("deploy: {update_config: {order: x}}", "environment: ['A=${A:?why}']")
    assert load_errors(base, override) == [
        "b.yml:5:22: variable 'A' must be set: why; set it in the environment or with --env-file",
        "a.yml:4:24: replicas: 'x' is not an integer",
        "a.yml:5:24: stop_grace_period: missing unit in duration '10'; use '10s' for seconds",
        "b.yml:4:37: order must be 'stop-first' or 'start-first', got 'x'",
    ]


def test_error_found_after_merging_has_original_location() -> None:
    base = service("environment: {A: '{{.Nope}}'}")
    override = service("deploy: {labels: {A: b}}")
    (line,) = load_errors(base, override)
    assert line.startswith("a.yml:4:22: environment: unknown template at character 1; supported")


def test_incompatible_types_are_rejected_with_both_locations() -> None:
    assert load_errors(service("deploy: {replicas: 1}"), service("deploy: [a]"))[0] == (
        "b.yml:4:13: cannot merge deploy: it is a list here, but a map at a.yml:4:13; use the "
        "same form in both files, or tag it with '!override' to replace it"
    )
    # No merge error is reported for unsupported keys or for extension fields.
    assert load_errors(service("volumes: [a:/b]"), service("volumes: {a: b}")) == [
        "engine 'process' does not support 'volumes' (b.yml:4:5): it requires a container engine; "
        "remove the key, or set 'x-engine: docker'"
    ]
    assert load("x-a: 1\n" + service(), "x-a: [b]").only


def test_extension_fields_are_replaced_but_services_named_x_are_merged() -> None:
    first = "x-a: {b: 1}\n" + service("environment: {x-v: 1, W: 1}", "x-e: {a: 1}", name="x-s")
    second = "x-a: {c: 2}\n" + service("x-e: {b: 2}", name="x-s", command="environment: [x-v=2]")
    values = raw_values(texts(first, second), ReadOptions({}, name="shop"))
    assert values["x-a"] == {"c": 2}
    assert values["services"]["x-s"] == {
        "command": "x",
        "environment": {"x-v": "2", "W": 1},
        "x-e": {"b": 2},
    }


def test_networks_in_both_forms_are_merged() -> None:
    top = "networks: {back: }\n"
    stack = load(
        top + service("networks: [default]"),
        service("networks: {back: {aliases: [x]}}"),
        service("networks: {back: {aliases: [y, x]}}"),
    ).only
    assert stack.task.networks == (
        NetworkUse(network="shop_back", aliases=("a", "x", "y")),
        NetworkUse(network="shop_default", aliases=("a",)),
    )
    (line,) = load_errors(service("networks: [default]"), service("networks: {back: }"))
    assert line == (
        "b.yml:4:16: network 'back' is not defined in the top-level 'networks:' section; add "
        "it there"
    )


def test_network_definitions_are_merged() -> None:
    first = """\
        networks:
          default:
            labels: [a=1, b=2]
            driver_opts: {encrypted: ""}
            ipam: {config: [{subnet: 10.9.0.0/24}]}
        """
    second = """\
        networks:
          default:
            labels: {b: 3}
            driver_opts: {mtu: 1400}
            ipam: {config: [{subnet: 10.9.0.0/24, gateway: 10.9.0.9}]}
            internal: true
        """
    assert load(first, second, service()).spec.networks == (
        NetworkSpec(
            name="shop_default",
            labels=(("a", "1"), ("b", "3")),
            options=(("mtu", "1400"),),
            is_encrypted=True,
            is_internal=True,
            subnet="10.9.0.0/24",
            gateway="10.9.0.9",
        ),
    )
    third = "networks: {default: {ipam: {config: [{subnet: 10.8.0.0/24}]}}}"
    assert load_errors(first, third, service()) == [
        "b.yml:1:38: only one IPv4 subnet per network is supported; remove the others"
    ]


def test_at_most_32_files_can_be_merged() -> None:
    files = [StackText(f"{number}.yml", service()) for number in range(33)]
    with pytest.raises(
        StackFileError, match=r"^32\.yml:1:1: too many files: a stack can have at most 32"
    ):
        read(files, ReadOptions({}, name="shop"))
    assert read(files[:32], ReadOptions({}, name="shop")).spec.services


@pytest.mark.slow
def test_merged_files_share_one_node_limit() -> None:
    count = NODE_LIMIT // 1000 // 2 + 1
    big = f"x-b: &b [{', '.join('a' * 1000)}]\nx-c: [{', '.join(['*b'] * count)}]\n"
    other = big.replace("x-", "x-other-")
    assert load_errors(big + service(), other)[0].startswith(
        "a.yml:1:1: the merged files exceed the limit"
    )


# --------------------------------------------------------------------------- multiple errors


def test_errors_are_ranked_by_what_it_takes_to_fix_them() -> None:
    lines = "frob: 1", "env_file: none.env", "provider: {type: x}", "deploy: {replicas: x}"
    errors = load_errors(service(*lines))
    assert [line.split(":")[1] for line in errors] == ["6", "5", "4", "7"]


def test_each_required_variable_is_reported_once() -> None:
    base = service("environment: ['URL=${USER:?}:${KEY:?}', 'KEY=${KEY:?}']")
    user, key = load_errors(base, service("environment: {OTHER: x}"))
    assert "variable 'USER' must be set" in user
    assert "variable 'KEY' must be set" in key
    assert key.endswith("(and 1 other location)")


def test_every_unreadable_file_is_reported_without_follow_on_errors() -> None:
    assert [line[:5] for line in load_errors("a: [", "b: [")] == ["a.yml", "b.yml"]
    one, two = load_errors("include: [1.yml, 2.yml]\n" + service("depends_on: [included]"))
    assert ("1.yml" in one, "2.yml" in two) == (True, True)
    text = "x-engine: docker\n" + service("frob: 1", command="extends: {file: 1.yml, service: b}")
    missing, unknown = load_errors(text)
    assert ("1.yml" in missing, "frob" in unknown) == (True, True)


def test_missing_env_file_does_not_hide_the_validation_of_its_service() -> None:
    resources = "deploy: {resources: {limits: {memory: 8m}, reservations: {memory: 9m}}}"
    missing, invalid = load_errors(service("env_file: none.env", resources))
    assert ("none.env" in missing, "exceeds the limit" in invalid) == (True, True)


def test_number_of_reported_errors_is_limited() -> None:
    lines = [f"cap_{number}: x" for number in range(102)]
    errors = load_errors(service(*lines))
    assert len(errors) == 101
    assert errors[-1] == "2 more not shown; fix the errors above first"


def test_invalid_stack_name_is_reported_once() -> None:
    with pytest.raises(StackFileError) as caught:
        read(texts(service("user: [a]")), ReadOptions({}, fallback_name="a b"))
    assert str(caught.value).startswith("a.yml:1:1: 'a b' is not a valid stack name; use up to")
    assert caught.value.additional_errors == ("a.yml:4:11: user must be a string, got a list",)


def test_error_repeated_by_alias_is_reported_once() -> None:
    text = """\
        x-a: &a {command: x, frobnicate: 1}
        services: {a: *a, b: *a}
        """
    assert load_errors(text) == ["a.yml:1:22: unknown key 'frobnicate' in a service; remove it"]


def test_output_of_compose_config_is_accepted() -> None:
    stack = load(
        """\
        name: other
        services:
          web:
            command: [sleep, "1"]
            deploy: {mode: replicated, replicas: 2, placement: {}, resources: {}}
            entrypoint: null
            environment: {A: null}
            healthcheck: {test: [CMD, x], timeout: 1s, interval: 1m30s, retries: 3}
            networks:
              default: null
            ports:
              - mode: ingress
                target: 80
                published: "8080"
                protocol: tcp
            stop_grace_period: 1m0s
        networks:
          default:
            name: other_default
            ipam: {}
        """
    )
    assert stack.only.ports == (Port(target=80, published=8080),)
    assert stack.warnings == ()
