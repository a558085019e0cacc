"""Tests that a rendered stack parses back to the same stack."""

from __future__ import annotations

import json
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.spec import service as spec
from skep.domain.spec.jobs import Overlap, Schedule
from skep.domain.spec.service import StackSpec
from skep.explain.yamltext import to_yaml
from skep.stackfile import ReadOptions, StackText, raw_values, read, stack_values
from skep.stackfile.nodes import compose
from skep.stackfile.writer import tree_values
from tests.unit.stackfile.files import load, service, texts, whole_files
from tests.unit.stackfile.test_stack import FULL

NS = st.integers(0, 10**6) | st.sampled_from([10**9, 90 * 10**9, 3661 * 10**9, 10**9 + 1])
SOME_NS = NS.map(lambda ns: ns + 10**6)
TEXT = st.text(
    st.characters(codec="utf-8", exclude_characters="\0", exclude_categories=["Cs"]), max_size=8
).map(lambda text: text.replace("{{", ""))
WORD = st.sampled_from(
    ["$A", "no", "null", "22:22", "${", "~", "a b", "-", "{{.Task.Slot}}", "010"]
)
FULL_TEXT = (TEXT | WORD).filter(bool)
NAME = st.from_regex(r"[a-z0-9](-?[a-z0-9]){0,5}", fullmatch=True)
WORDS = st.lists(FULL_TEXT, max_size=3).map(tuple)
VARIABLES = st.dictionaries(
    st.sampled_from(["A", "<<", "x-a", "$A", "null", "a b", "1"]), TEXT | WORD, max_size=3
).map(pairs)
LABELS = st.dictionaries(
    st.sampled_from(["A", "<<", "x-a", "$A"]), WORD | st.just(""), max_size=2
).map(pairs)
ZONES = st.sampled_from(["node.labels.zone", "node.labels.a$b"])

policies = st.builds(
    spec.UpdatePolicy,
    parallelism=st.integers(0, 100),
    delay_ns=NS,
    monitor_ns=NS,
    max_failure_ratio=st.floats(0, 1),
    failure_action=st.sampled_from([spec.FailureAction.PAUSE, spec.FailureAction.CONTINUE]),
    order=st.sampled_from(spec.UpdateOrder),
    healthy_deadline_ns=SOME_NS,
)
amounts = st.builds(
    spec.Resources,
    cpu_nano=st.none() | st.integers(10**6, 10**10),
    memory_bytes=st.none() | st.sampled_from([2**22, 2**30 + 1, 100 * 2**20]),
    pids=st.none(),
)
health = st.builds(
    spec.HealthCheck,
    test=st.one_of(
        st.just(("NONE",)),
        FULL_TEXT.map(lambda line: ("CMD-SHELL", line)),
        st.tuples(st.just("CMD"), FULL_TEXT),
    ),
    interval_ns=SOME_NS,
    timeout_ns=SOME_NS,
    retries=st.integers(1, 9),
    start_period_ns=NS,
    start_interval_ns=SOME_NS,
)
runs = st.builds(
    spec.RunSpec,
    image=TEXT,
    command=WORDS,
    args=WORDS.filter(bool),
    env=VARIABLES,
    working_dir=st.sampled_from(["", "/", "/srv/$a"]),
    user=TEXT,
    stop_signal=st.sampled_from(["SIGTERM", "SIGINT"]),
    stop_grace_ns=NS,
    drain_timeout_ns=st.none() | NS,
    health=st.none() | health,
    log=st.builds(spec.LogPolicy, max_bytes=st.integers(1, 2**40), max_files=st.integers(1, 1000)),
)
tasks = st.builds(
    spec.TaskSpec,
    run=runs,
    limits=amounts.map(lambda amount: spec.Resources(pids=5, cpu_nano=amount.cpu_nano)),
    reservations=amounts.map(lambda amount: spec.Resources(memory_bytes=amount.memory_bytes)),
    restart=st.builds(
        spec.RestartPolicy,
        condition=st.sampled_from(spec.RestartCondition),
        delay_ns=NS,
        max_attempts=st.none() | st.integers(1, 9),
        window_ns=st.none() | SOME_NS,
    ),
    placement=st.builds(
        spec.Placement,
        constraints=st.sampled_from([(), ("node.labels.a == $b", "node.role!=manager")]),
        preferences=st.lists(ZONES, max_size=2).map(tuple),
        max_replicas_per_node=st.none() | st.integers(1, 9),
        platforms=st.sampled_from(
            [(), (spec.Platform(os="linux", arch="amd64"),), (spec.Platform(arch="arm"),)]
        ),
    ),
    stop_after_disconnect_ns=st.none() | st.integers(5, 500).map(lambda s: s * SECOND_NS),
)


schedules = st.builds(
    Schedule,
    cron=st.sampled_from(["0 3 * * *", "@daily", "*/5 * * * mon-fri"]),
    zone=st.sampled_from(["UTC", "Europe/Berlin"]),
    overlap=st.sampled_from(Overlap),
    deadline_ns=st.none() | st.integers(1, 500).map(lambda s: s * SECOND_NS),
    history=st.integers(1, 100),
    manual=st.sampled_from([None, False]),
) | st.just(Schedule(cron="", manual=True))

NETWORKS = ["default", "s_default", "front", "s_front", "s_s_front", "null", "x-a"]
exposed = st.builds(
    spec.ExposedPort, target=st.integers(1, 65535), protocol=st.sampled_from(spec.Protocol)
)
modes = st.sampled_from(spec.EndpointMode)
proxying: st.SearchStrategy[dict[str, Any]] = st.fixed_dictionaries(
    {
        "proxy_protocol": st.sampled_from(spec.ProxyProtocol),
        "accepts_proxy_protocol": st.booleans(),
    }
)


@st.composite
def stacks(draw: st.DrawFn) -> StackSpec:
    services: list[spec.ServiceSpec] = []
    created = draw(st.sets(st.sampled_from(NETWORKS)) if draw(st.booleans()) else st.just(set()))
    created = created or {"s_default"}
    external = draw(st.sets(st.sampled_from(NETWORKS), max_size=2)) - created
    for name in draw(st.lists(NAME, min_size=1, max_size=2, unique=True)):
        published_ports = draw(st.lists(st.integers(1, 65535), max_size=3, unique=True))
        ports = tuple(
            spec.Port(
                target=draw(st.integers(1, 65535)),
                published=draw(st.sampled_from([None, port])),
                balance=draw(st.sampled_from(spec.Balance))
                if is_ingress
                else spec.Balance.ROUND_ROBIN,
                name=draw(TEXT),
                mode=spec.PortMode.INGRESS if is_ingress else spec.PortMode.HOST,
                protocol=protocol,
                **(draw(proxying) if protocol is spec.Protocol.TCP else {}),
            )
            for port in published_ports
            for is_ingress in [draw(st.booleans())]
            for protocol in [draw(st.sampled_from(spec.Protocol))]
        )
        if services:
            ports = ()
        mode = draw(st.sampled_from(spec.ServiceMode))
        task = replace(
            draw(tasks), networks=draw(network_attachments(name, sorted([*created, *external])))
        )
        schedule = draw(st.none() | schedules) if mode.is_job else None
        if schedule and schedule.overlap is Overlap.ALLOW:
            # Validation rejects overlapping runs of a job that stops on disconnect.
            task = replace(task, stop_after_disconnect_ns=None)
        services.append(
            spec.ServiceSpec(
                name=f"s_{name}",
                task=task,
                labels=draw(LABELS),
                mode=mode,
                replicas=draw(st.integers(0, 9)) if mode.is_counted else 1,
                ports=ports,
                update=spec.UpdatePolicy() if mode.is_job else draw(policies),
                rollback=spec.UpdatePolicy() if mode.is_job else draw(policies),
                max_concurrent=draw(st.none() | st.integers(1, 9))
                if mode is spec.ServiceMode.REPLICATED_JOB
                else None,
                schedule=schedule,
                endpoint_mode=draw(modes) if not ports else spec.EndpointMode.VIP,
                exposed=draw(st.lists(exposed, max_size=2, unique=True).map(tuple)),
            )
        )
    used = {use.network for service in services for use in service.task.networks}
    return StackSpec(
        name="s",
        # Jobs are written after the services.
        services=tuple(sorted(services, key=lambda service: service.schedule is not None)),
        networks=tuple(draw(network(name)) for name in sorted(created & used)),
    )


@st.composite
def network_attachments(
    draw: st.DrawFn, short_name: str, names: list[str]
) -> tuple[spec.NetworkUse, ...]:
    chosen = draw(st.lists(st.sampled_from(names), min_size=1, max_size=3, unique=True))
    others = [alias for alias in ("x", "y.z", "W-1") if alias != short_name]
    aliases = st.lists(st.sampled_from(others), max_size=2, unique=True)
    return tuple(
        spec.NetworkUse(network=name, aliases=(short_name, *draw(aliases)))
        for name in sorted(chosen)
    )


@st.composite
def network(draw: st.DrawFn, name: str) -> spec.NetworkSpec:
    subnet = draw(st.sampled_from(["", "10.1.2.0/24"]))
    return spec.NetworkSpec(
        name=name,
        subnet=subnet,
        gateway=draw(st.sampled_from(["", "10.1.2.9"])) if subnet else "",
        is_internal=draw(st.booleans()),
        is_attachable=draw(st.booleans()),
        is_encrypted=draw(st.booleans()),
        labels=draw(LABELS),
        options=draw(LABELS),
    )


def reparse(text: str) -> StackSpec:
    return read([StackText("again.yml", text)], ReadOptions({}, directory="/elsewhere")).spec


def serialize(values: Any) -> list[str]:
    return [
        to_yaml(values, allow_unicode=False),
        to_yaml(values, allow_unicode=True),
        json.dumps(values, ensure_ascii=False).replace("\x7f", "\\u007f"),
    ]


def test_unicode_line_separators_round_trip() -> None:
    text = "a\x85b\u2028\u2029ü"
    for allow_unicode in (False, True):
        assert yaml.safe_load(to_yaml([text], allow_unicode=allow_unicode)) == [text]


@whole_files
@given(stacks())
def test_any_stack_round_trips(stack: StackSpec) -> None:
    yaml_text, unicode_text, _ = serialize(stack_values(stack))
    assert reparse(yaml_text) == stack
    assert reparse(unicode_text) == stack


def test_file_with_every_key_round_trips() -> None:
    stack = load(FULL, TZ="UTC").spec
    for text in serialize(stack_values(stack)):
        assert reparse(text) == stack


def test_output_is_canonical_and_omits_defaults() -> None:
    stack = load(
        service(
            "environment: [B=$$2, A=1]",
            "healthcheck: {test: probe, interval: 90s}",
            "deploy: {resources: {limits: {cpus: '0.50', memory: 102400k}}}",
            "ports: ['81:80']",
        )
    )
    assert stack_values(stack.spec) == {
        "name": "shop",
        "services": {
            "a": {
                "command": ["x"],
                "environment": {"A": "1", "B": "$$2"},
                "healthcheck": {"test": "probe", "interval": "1m30s"},
                "ports": [{"target": 80, "published": 81, "protocol": "tcp", "mode": "ingress"}],
                "deploy": {
                    "mode": "replicated",
                    "resources": {"limits": {"cpus": "0.5", "memory": "100M"}},
                },
            }
        },
    }


def test_networks_are_rendered_under_unique_keys() -> None:
    stack = load(
        """\
        networks:
          front: {internal: true}
          named: {name: backbone}
          out: {external: true, name: front}
          default: {external: true, name: shop_default}
        services:
          a: {command: x, networks: [front, named, out]}
          b: {command: x, networks: {front: {aliases: [bee, b]}}}
          c: {command: x}
        """
    ).spec
    values = stack_values(stack)
    assert values["networks"] == {
        "front": {"internal": True},
        "backbone": {"name": "backbone"},
        "front_": {"external": True, "name": "front"},
        "shop_default": {"external": True},
    }
    services = values["services"]
    assert services["a"]["networks"] == {"front": None, "backbone": None, "front_": None}
    assert services["b"]["networks"] == {"front": {"aliases": ["bee"]}}
    assert services["c"]["networks"] == {"shop_default": None}
    for text in serialize(values):
        assert read([StackText("again.yml", text)], ReadOptions({})).spec == stack


def test_default_network_is_rendered_only_if_customized() -> None:
    assert "networks" not in stack_values(load(service()).spec)
    values = stack_values(load("networks: {default: {attachable: true}}\n" + service()).spec)
    assert values["networks"] == {"default": {"attachable": True}}
    assert "networks" not in values["services"]["a"]


def test_uninterpolated_output_is_equivalent() -> None:
    files = (
        FULL,
        service("user: ${U:-me}", "ports: ['82:82']", command="command: x $$y ${A}", name="web"),
    )
    options = ReadOptions({"A": "a"}, name="shop", directory="/srv")
    values = raw_values(texts(*files), options)
    assert values["services"]["web"]["user"] == "${U:-me}"
    for text in serialize(values):
        stack = read([StackText("again.yml", text)], options).spec
        assert stack == read(texts(*files), options).spec


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "[1, -1, 0, 010, -0, 1_0, 0x1, 1.5, '1']",
            [1, -1, 0, "010", "-0", "1_0", "0x1", "1.5", "1"],
        ),
        ("[true, True, no, null, ~, '', 'null']", [True, "True", "no", None, None, "", "null"]),
    ],
)
def test_plain_scalars_round_trip(text: str, expected: list[object]) -> None:
    assert [tree_values(tree) for tree in compose(text, "f", print)] == [expected]
