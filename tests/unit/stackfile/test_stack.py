"""Tests for parsing complete stack files, and for the locations of errors."""

from __future__ import annotations

import textwrap

import pytest

from skep import stackfile
from skep.domain.spec.service import (
    Balance,
    ExposedPort,
    HealthCheck,
    LogPolicy,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    Protocol,
    ProxyProtocol,
    Resources,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.stackfile import ReadOptions, StackFileError, StackText, decode
from tests.unit.stackfile.examples import FULL
from tests.unit.stackfile.files import append_text

S = 1_000_000_000


def parse(text: str, environ: dict[str, str], name: str = "shop", directory: str = "") -> StackSpec:
    files = [StackText("s.yml", textwrap.dedent(text))]
    return stackfile.read(files, ReadOptions(environ, name=name, directory=directory)).spec


def read(text: str, **environ: str) -> StackSpec:
    return parse(text, environ)


def load_error(text: str, **environ: str) -> str:
    with pytest.raises(StackFileError) as caught:
        read(text, **environ)
    error = caught.value
    assert f"s.yml:{error.line}:{error.column}" in str(error)
    assert "\n" not in str(error)
    return str(error)


def test_every_supported_key() -> None:
    stack = parse(FULL, {"TZ": "UTC"}, directory="/srv")
    web = ServiceSpec(
        name="shop_web",
        labels=(("empty", ""), ("team", "shop")),
        replicas=3,
        ports=(
            Port(target=80, published=8080),
            Port(target=81),
            Port(target=90, published=9000),
            Port(target=91, published=9001),
            Port(
                target=443,
                published=8443,
                balance=Balance.LEAST_CONNECTIONS,
                name="https",
                proxy_protocol=ProxyProtocol.V2,
                accepts_proxy_protocol=True,
            ),
            Port(target=53, published=53, protocol=Protocol.UDP),
        ),
        task=TaskSpec(
            run=RunSpec(
                image="shop/web:1.2",
                command=("python3", "-u"),
                args=("web.py", "{{.Task.Address}}", "fast", "22:22", "no"),
                env=(("ON", "yes"), ("PORT", "8080"), ("TZ", "UTC")),
                working_dir="/srv/app",
                user="1000",
                stop_signal="SIGINT",
                stop_grace_ns=90 * S,
                drain_timeout_ns=120 * S,
                health=HealthCheck(
                    test=("CMD", "python3", "probe.py"),
                    interval_ns=2 * S,
                    timeout_ns=S,
                    retries=5,
                    start_period_ns=3 * S,
                    start_interval_ns=S // 2,
                ),
                log=LogPolicy(max_bytes=2**20, max_files=3),
            ),
            limits=Resources(cpu_nano=S // 2, memory_bytes=100 * 2**20, pids=20),
            reservations=Resources(cpu_nano=S // 10, memory_bytes=10 * 2**20),
            restart=RestartPolicy(
                condition=RestartCondition.ON_FAILURE, delay_ns=0, max_attempts=3, window_ns=60 * S
            ),
            placement=Placement(constraints=("node.labels.disk == ssd", "node.hostname!=w1")),
            networks=(
                NetworkUse(network="public", aliases=("web",)),
                NetworkUse(network="shop_front", aliases=("web", "www")),
            ),
        ),
        exposed=(ExposedPort(target=9100), ExposedPort(target=53, protocol=Protocol.UDP)),
    )
    assert stack == StackSpec(
        name="shop",
        services=(web,),
        networks=(
            NetworkSpec(
                name="shop_front",
                subnet="10.7.0.0/16",
                gateway="10.7.0.9",
                is_attachable=True,
                is_encrypted=True,
                is_internal=True,
                labels=(("team", "shop"),),
                options=(("mtu", "1400"),),
            ),
        ),
    )


def test_defaults_match_domain_defaults() -> None:
    stack = read("services: {a: {command: sleep 1}}")
    use = NetworkUse(network="shop_default", aliases=("a",))
    restart = RestartPolicy(may_complete=True)
    task = TaskSpec(run=RunSpec(args=("sleep", "1")), networks=(use,), restart=restart)
    assert stack.services == (ServiceSpec(name="shop_a", task=task),)


@pytest.mark.parametrize(
    "setting",
    [
        *("restart: always", "deploy: {replicas: 1}", "ports: ['80:80']", "expose: [80]"),
        *("healthcheck: {test: 'true'}", "x-http: a.example.com", "x-may-complete: false"),
    ],
)
def test_servers_are_never_one_shot_services(setting: str) -> None:
    [service] = read(f"services: {{a: {{command: sleep 1, {setting}}}}}").services
    assert not service.task.restart.may_complete


def test_zero_amounts_mean_no_limit_as_in_swarm() -> None:
    spec = read(
        """
        services:
          a:
            command: [x]
            deploy:
              replicas: 0
              resources: {limits: {cpus: 0, memory: 0, pids: 0}}
              restart_policy: {max_attempts: 0, window: 0s}
        """
    ).services[0]
    assert spec.replicas == 0
    assert (spec.task.limits, spec.task.restart) == (Resources(), RestartPolicy())


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("given", "name: own\nservices: {a: {command: x}}", "given"),
        ("", "name: ${N}\nservices: {a: {command: x}}", "var"),
    ],
)
def test_stack_name(name: str, text: str, expected: str) -> None:
    stack = parse(text, {"N": "var"}, name)
    assert (stack.name, stack.services[0].name) == (expected, f"{expected}_a")


def test_environment_as_list() -> None:
    stack = read("services: {a: {command: x, environment: [A=1=2, B, C]}}", B="b")
    assert stack.services[0].task.run.env == (("A", "1=2"), ("B", "b"))


@pytest.mark.parametrize(
    ("health", "expected"),
    [
        ("{test: curl -f x}", HealthCheck(test=("CMD-SHELL", "curl -f x"))),
        ("{test: [CMD-SHELL, a b]}", HealthCheck(test=("CMD-SHELL", "a b"))),
        ("{test: [NONE]}", HealthCheck(test=("NONE",))),
        ("{disable: true}", HealthCheck(test=("NONE",))),
    ],
)
def test_health_checks(health: str, expected: HealthCheck) -> None:
    stack = read(f"services: {{a: {{command: x, healthcheck: {health}}}}}")
    assert stack.services[0].task.run.health == expected


def test_unset_variable_warns() -> None:
    warnings: list[str] = []
    files = [StackText("f", "services: {a: {command: 'x ${NO}'}}")]
    stackfile.read(files, ReadOptions({}, name="s", warn=append_text(warnings)))
    assert warnings == ["f:1:28: variable 'NO' is not set; defaulting to an empty string"]


def with_service(*lines: str) -> str:
    return "\n".join(["services:", "  a:", "    command: x", *(f"    {line}" for line in lines)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "cap_add: [NET_ADMIN]",
            "engine 'process' does not support 'cap_add' (s.yml:4:5): it requires a container "
            "engine; remove the key, or set 'x-engine: docker'",
        ),
        ("privileged: true", "engine 'process' does not support 'privileged' (s.yml:4:5)"),
        ("volumes: [./a:/b]", "engine 'process' does not support 'volumes' (s.yml:4:5)"),
        ("use_api_socket: true", "s.yml:4:5: 'use_api_socket' is not supported; mount /var/run"),
        ("provider: b", "s.yml:4:5: 'provider' is not supported; remove the key"),
        ("deploy: {mode: all}", "s.yml:4:20: mode must be 'replicated' or 'global' or"),
        ("enviroment: {}", "unknown key 'enviroment' in a service; did you mean 'environment'?"),
        ("frobnicate: 1", "s.yml:4:5: unknown key 'frobnicate' in a service; remove it"),
        ("x-engin: process", "unknown key 'x-engin' in a service; did you mean 'x-engine'?"),
        (
            "x-engine: rocket",
            "unknown engine 'rocket'; the supported engines are 'process' and 'docker'",
        ),
        ("deploy: {replica: 1}", "unknown key 'replica' in deploy; did you mean 'replicas'?"),
        ("deploy: {replicas: -1}", "replicas: -1 is out of range"),
        ("deploy: {replicas: 1.5}", "replicas: '1.5' is not an integer"),
        ("deploy: [a]", "s.yml:4:13: deploy must be a map, got a list"),
        ("user: [a]", "s.yml:4:11: user must be a string, got a list"),
        ("ports: 80", "ports must be a list, got a single value"),
        ("ports: ['80:0']", "s.yml:4:13: ports[0]: port 0 is out of range"),
        ("ports: ['80:70000']", "port 70000 is out of range: must be between 1 and 65535"),
        ("ports: ['80:x']", "'x' is not a port number; expected a port such as '8080:80'"),
        ("ports: ['localhost:80:80']", "invalid IP address 'localhost'"),
        ("ports: ['53:53/sctp']", "protocol 'sctp' is not supported yet; use 'tcp' or 'udp'"),
        (
            "ports: [{target: 53, protocol: udp, x-proxy-protocol: v2}]",
            "s.yml:4:13: the PROXY protocol requires TCP",
        ),
        ("ports: [{target: 80, x-proxy-protocol: v3}]", "must be 'none' or 'v1' or 'v2', got"),
        ("ports: [{target: 80, x-proxy-protocol: {sent: v2}}]", "did you mean 'send'?"),
        ("expose: ['80:80']", "s.yml:4:14: expose[0]: '80:80' is a port mapping; move it"),
        ("expose: [80/sctp]", "protocol 'sctp' is not supported yet"),
        ("expose: [x]", "'x' is not a port number; expected a port such as '80' or '53/udp'"),
        ("expose: ['1-2000']", "cannot expose '1-2000'"),
        ("ports: ['80/tpc']", "invalid protocol 'tpc'"),
        ("ports: ['1-3:1-2']", "maps 3 published ports to 2"),
        ("ports: ['1-65535']", "more than 1000 ports"),
        ("ports: ['1-900', '1-900']", "too many ports"),
        ("ports: [{published: 80}]", "'target' is required"),
        ("ports: [{target: 80, mode: hots}]", "s.yml:4:32: mode must be 'ingress' or 'host'"),
        ("ports: [{target: 80, mode: host, x-balance: round_robin}]", "remove x-balance"),
        ("ports: [{target: 010}]", "'010' has a leading zero and could be read as octal"),
        ("ports: ['080:80']", "'080' has a leading zero"),
        ("ports: [{target: 80, x-balance: luck}]", "'round_robin' or 'least_connections'"),
        ("ports: [{target: 80, host_ip: 1.2.3}]", "host_ip: invalid IP address '1.2.3'"),
        ("stop_grace_period: 10", "stop_grace_period: missing unit in duration '10'; use '10s'"),
        ("stop_signal: SIGTREM", "invalid signal 'SIGTREM'"),
        ("healthcheck: {interval: 1s}", "does not support 'healthcheck without test'"),
        ("healthcheck: {test: [curl, x]}", "s.yml:4:25: test must be a shell command string"),
        ("healthcheck: {test: x, interval: 1us}", "interval must be at least 1ms"),
        ("healthcheck: {test: x, retries: -1}", "retries: -1 is out of range"),
        ("healthcheck: {disable: maybe}", "disable must be true or false"),
        ("logging: {driver: syslog}", "log driver 'syslog' is not supported"),
        ("logging: {options: {tag: x}}", "unknown key 'tag' in options"),
        ("logging: {options: {max-size: 0}}", "max-size must be greater than 0"),
        ("deploy: {resources: {limits: {memory: much}}}", "memory: invalid size 'much'"),
        ("deploy: {resources: {limits: {cpus: -1}}}", "cpus: invalid number of CPUs '-1'"),
        ("deploy: {placement: {constraints: [ssd]}}", "constraints: 'ssd' has no operator"),
        ("deploy: {resources: {limits: {memory: 1M}}}", "s.yml:4:43: memory must be at least 4M"),
        ("deploy: {resources: {limits: {cpus: 0.0001}}}", "cpus must be at least 0.001"),
        (
            "environment: {A: '" + "x" * 131072 + "'}",
            "s.yml:4:18: environment: environment is too large",
        ),
        ("deploy: {restart_policy: {condition: ever}}", "'none' or 'on-failure' or 'any'"),
        ("environment: ['=x']", "use NAME=value"),
        ("environment: [[a]]", "must be a string, got a list"),
        ("entrypoint: 'x ${A:?no tag}'", "variable 'A' must be set: no tag"),
        ("working_dir: ${}", "s.yml:4:18: '${' must be followed by a variable name"),
        ("user: !rest null", "s.yml:4:11: unknown tag; did you mean '!reset'?"),
    ],
)
def test_invalid_service_is_rejected(line: str, expected: str) -> None:
    assert expected in load_error(with_service(line))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "s.yml:1:1: the file is empty"),
        ("- a", "s.yml:1:1: the file must be a map, got a list"),
        ("hello", "the file must be a map, got a single value"),
        ("version: '3'", "the stack has no services"),
        ("services: {}", "the stack has no services"),
        ("services: {a: }", "s.yml:1:12: service 'a' is empty"),
        (
            "services: {a: {image: nginx, x-engine: process}}",
            "does not support 'image without command' (s.yml:1:23)",
        ),
        ("services: {a: {user: me}}", "nothing to run; add 'command'"),
        ("services: {a: {command: []}}", "nothing to run"),
        ("services: {a: {command: ['']}}", "must name an executable, but it is empty"),
        ("services: {a/b: {command: x}}", "'a/b' is not a valid service name"),
        ("services: {" + "a" * 62 + "!: {command: x}}", "is not a valid service name"),
        ("services: {" + "a" * 60 + ": {command: x}}", "the limit is 63"),
        ("service: {a: {command: x}}", "s.yml:1:1: unknown key 'service' in the file; did you"),
        ("services: {a: {command: x}}\nvolumes: {v: 1}", "s.yml:2:14: v must be a map, got"),
        ("services: {a: {command: x}}\nconfigs: {v: }", "s.yml:2:14: v must be a map, got"),
        ("a: 1\na: 2", "s.yml:2:1: duplicate key 'a' (first defined at s.yml:1:1)"),
        ("a: [", "s.yml:1:5: invalid YAML"),
        ("services:\n  a: [\n\n", "s.yml:2:7: invalid YAML"),
        ("a: b: c", "s.yml:1:5: invalid YAML: mapping values are not allowed"),
        ("a:\n\tb: 1", "; indent with spaces, not tabs"),
        (
            "a:\n  b: 1\n c: 1",
            "s.yml:3:2: invalid YAML: while parsing a block mapping, did not find ",
        ),
        (
            "a:\n  b: 1\n c: 1",
            "; check the indentation: sibling keys must start in the same column",
        ),
        ("a: \x07", "s.yml:1:4: character '\\x07' is not allowed"),
        ("a: \ud800", "character '\\ud800' is not allowed"),
        ("a: *b", "undefined alias; define its anchor"),
        ("a: &a [*a]", "alias '*a' is recursive"),
        ("[a]: b", "a key must be a non-empty string"),
        ("<<: 1", "the value of '<<' must be a map"),
        ("a: " + "[" * 40 + "]" * 40, "nested more than 32 levels deep"),
        ("a: " + "x" * 1048576, "1048579 bytes, but a stack file is limited to 1048576"),
    ],
)
def test_invalid_file_is_rejected(text: str, expected: str) -> None:
    assert expected in load_error(text)


def test_port_conflict_names_both_locations() -> None:
    text = """\
        services:
          a: {command: x, ports: ["8080:80"]}
          b:
            command: x
            ports:
              - "8079-8080:79-80"
        """
    assert load_error(text) == (
        "s.yml:6:9: port 8080 is already published at s.yml:2:27; use a different port for one of "
        "them"
    )


def test_alias_expansion_is_bounded() -> None:
    lines = ["x0: &x0 [" + ", ".join(["a"] * 10) + "]"]
    lines += [f"x{n}: &x{n} [" + ", ".join([f"*x{n - 1}"] * 10) + "]" for n in range(1, 10)]
    assert "aliases expand this" in load_error("\n".join(lines))


def test_merge_key_prefers_explicit_keys_then_first_map() -> None:
    text = """\
        x-a: &a {user: a, stop_signal: INT, command: a}
        x-b: &b {user: b, working_dir: /b}
        services:
          s: {<<: [*a, *b], command: own}
        """
    run = read(text).services[0].task.run
    assert (run.user, run.stop_signal, run.working_dir, run.args) == ("a", "SIGINT", "/b", ("own",))


@pytest.mark.parametrize(
    "data", ["a: ü".encode(), "a: ü".encode("utf-8-sig"), "a: ü".encode("utf-16")]
)
def test_encodings(data: bytes) -> None:
    assert decode(data, file="f") == "a: ü"


def test_unknown_encoding_is_rejected_with_location() -> None:
    with pytest.raises(StackFileError) as caught:
        decode(b"a: 1\nb: \xff", file="f.yml")
    assert str(caught.value) == "f.yml:2:4: the file is not valid utf-8; save it as UTF-8"
