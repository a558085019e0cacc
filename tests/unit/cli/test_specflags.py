"""Tests for the options of `service create` and `service update`."""

from __future__ import annotations

import re

import pytest

from skep.cli.errors import Failure
from skep.cli.parser.everyday import ExecOptions
from skep.cli.parser.service_options import ServiceCreateOptions, ServiceUpdateOptions
from skep.cli.spec import flags as service_flags
from skep.domain.base import replace
from skep.domain.options.items import CONFIGS, format_mount
from skep.domain.options.option import format_key_values, with_value
from skep.domain.options.ports import format_exposed_port, format_port
from skep.domain.spec.container import ContainerSpec, Ulimit
from skep.domain.spec.service import (
    EndpointMode,
    ExposedPort,
    FailureAction,
    HealthCheck,
    LogPolicy,
    NetworkUse,
    Placement,
    Port,
    PortMode,
    ProxyProtocol,
    Resources,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import FileReference, Mount, MountKind
from skep.stackfile import stack_values
from tests.unit.cli.parsing import parse_as
from tests.unit.stackfile.files import load, service

S = 1_000_000_000
PLAIN = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(args=("serve", "-v"))))


def create(*args: str) -> ServiceSpec:
    options = ["service", "create", "--name", "web", *args, "--", "serve", "-v"]
    return service_flags.build_spec(parse_as(ServiceCreateOptions, options))


def update(spec: ServiceSpec, *args: str) -> ServiceSpec:
    options = parse_as(ServiceUpdateOptions, ["service", "update", "web", *args])
    return service_flags.build_edit(options)(spec)


def missing_warnings(spec: ServiceSpec, flags: str) -> str:
    options = parse_as(ServiceUpdateOptions, ["service", "update", "web", *flags.split()])
    return "\n".join(service_flags.missing_item_warnings(options, spec))


FULL_FLAGS = (
    "--replicas 4 --image shop:1 --publish 8080:80 -p 81 --env A=1 --env B= --label "
    "team=shop --constraint node.role==worker --workdir /srv --user me --stop-signal INT "
    "--stop-grace-period 3s --drain-timeout 4s --health-cmd probe --health-interval 2s "
    "--health-timeout 1s --health-start-period 5s --health-start-interval 100ms --health-retries 2 "
    "--restart-condition on-failure --restart-delay 0s --restart-max-attempts 3 "
    "--restart-window 1m --limit-cpu 0.5 --limit-memory 64M --limit-pids 10 --reserve-cpu "
    "0.1 --reserve-memory 8M --placement-pref spread=node.labels.zone --replicas-max-per-node 2 "
    "--log-opt max-size=1m --log-opt max-file=3 --update-parallelism 0 --update-delay 1s "
    "--update-monitor 0s --update-max-failure-ratio .25 --update-failure-action rollback "
    "--update-order start-first --update-healthy-deadline 10s --rollback-parallelism 2 "
    "--rollback-failure-action continue --network name=front,alias=www --expose 9100 "
    "--on-disconnect stop-after=30s"
)
FULL = ServiceSpec(
    name="web",
    replicas=4,
    labels=(("team", "shop"),),
    ports=(Port(target=80, published=8080), Port(target=81)),
    task=TaskSpec(
        run=RunSpec(
            image="shop:1",
            args=("serve", "-v"),
            env=(("A", "1"), ("B", "")),
            working_dir="/srv",
            user="me",
            stop_signal="SIGINT",
            stop_grace_ns=3 * S,
            drain_timeout_ns=4 * S,
            health=HealthCheck(
                test=("CMD-SHELL", "probe"),
                interval_ns=2 * S,
                timeout_ns=S,
                start_period_ns=5 * S,
                start_interval_ns=S // 10,
                retries=2,
            ),
            log=LogPolicy(max_bytes=2**20, max_files=3),
        ),
        restart=RestartPolicy(
            condition=RestartCondition.ON_FAILURE, delay_ns=0, max_attempts=3, window_ns=60 * S
        ),
        limits=Resources(cpu_nano=S // 2, memory_bytes=64 * 2**20, pids=10),
        reservations=Resources(cpu_nano=S // 10, memory_bytes=8 * 2**20),
        placement=Placement(
            constraints=("node.role==worker",),
            preferences=("node.labels.zone",),
            max_replicas_per_node=2,
        ),
        networks=(NetworkUse(network="front", aliases=("www",)),),
        stop_after_disconnect_ns=30 * S,
    ),
    exposed=(ExposedPort(target=9100),),
    update=UpdatePolicy(
        parallelism=0,
        delay_ns=S,
        monitor_ns=0,
        max_failure_ratio=0.25,
        failure_action=FailureAction.ROLLBACK,
        order=UpdateOrder.START_FIRST,
        healthy_deadline_ns=10 * S,
    ),
    rollback=UpdatePolicy(parallelism=2, failure_action=FailureAction.CONTINUE),
)


def test_create_with_no_flags_and_with_all_flags() -> None:
    assert create() == PLAIN
    assert create(*FULL_FLAGS.split()) == FULL


def test_update_changes_only_the_specified_fields() -> None:
    assert update(FULL) == FULL
    changed = update(FULL, "--replicas", "0", "--image", "shop:2", "--limit-pids", "0")
    assert changed.replicas == 0
    assert changed.task.run.image == "shop:2"
    assert changed.task.limits == Resources(cpu_nano=S // 2, memory_bytes=64 * 2**20)
    assert changed.task.run.health == FULL.task.run.health


def test_on_disconnect_flag() -> None:
    assert update(FULL, "--on-disconnect", "keep").task.stop_after_disconnect_ns is None
    assert update(FULL, "--on-disconnect", "stop-after 1m").task.stop_after_disconnect_ns == 60 * S
    for text in ("stop", "stop-after", "keep 5s", "stop-after soon"):
        with pytest.raises(Failure, match="--on-disconnect: "):
            update(FULL, "--on-disconnect", text)


def test_add_and_rm_flags_edit_lists() -> None:
    flags = (
        "--env-add A=2 --env-rm B --label-add x=y --label-rm team --publish-add 9090:80 "
        "--publish-rm 8080 --constraint-rm node.role==worker --constraint-add node.id!=x --force"
    )
    changed = update(FULL, *flags.split(), "--", "other")
    assert changed.task.run.env == (("A", "2"),)
    assert changed.labels == (("x", "y"),)
    assert changed.ports == (Port(target=81), Port(target=80, published=9090))
    assert changed.task.placement.constraints == ("node.id!=x",)
    assert (changed.task.run.command, changed.task.run.args) == ((), ("other",))
    assert changed.task.force_update == 1


def test_publish_rm_accepts_the_same_forms_as_publish() -> None:
    both = replace(FULL, ports=(Port(target=80, published=8080), Port(target=80, published=8081)))
    assert update(both, "--publish-rm", "8080:80").ports == (Port(target=80, published=8081),)
    assert update(both, "--publish-rm", "8081/tcp").ports == (Port(target=80, published=8080),)
    assert update(both, "--publish-rm", "80").ports == ()
    assert update(both, "--publish-rm", "8080:81") == both
    assert "current values: 8080:80/tcp, 8081:80/tcp" in missing_warnings(
        both, "--publish-rm 8080:81"
    )


def test_ports_have_a_long_form() -> None:
    changed = update(FULL, "--publish-add", "published=9090,target=80,mode=host,protocol=tcp")
    assert changed.ports[-1] == Port(target=80, published=9090, mode=PortMode.HOST)
    assert update(changed, "--publish-rm", "target=80,published=9090") == FULL
    # A new port replaces one with the same published number, and is not duplicated.
    changed = update(FULL, "--publish-add", "8080:90", "--publish-add", "81")
    assert changed.ports == (Port(target=90, published=8080), Port(target=81))


def test_network_aliases_and_last_flag_wins() -> None:
    spec = create(
        *("--network", "back", "--network", "name=front,alias=www,alias=shop,alias=www"),
        *("--network", "name=back,alias=db"),
    )
    assert spec.task.networks == (
        NetworkUse(network="back", aliases=("db",)),
        NetworkUse(network="front", aliases=("www", "shop")),
    )
    changed = update(spec, "--network-add", "back", "--network-add", "more")
    assert [(use.network, use.aliases) for use in changed.task.networks] == [
        ("back", ()),
        ("front", ("www", "shop")),
        ("more", ()),
    ]
    changed = update(spec, "--network-rm", "front")
    assert [use.network for use in changed.task.networks] == ["back"]
    # Removing and adding a network in one update also replaces its options.
    changed = update(spec, "--network-rm", "front", "--network-add", "front")
    assert [(use.network, use.aliases) for use in changed.task.networks] == [
        ("back", ("db",)),
        ("front", ()),
    ]


def test_proxy_protocol_port_options() -> None:
    port_text = "published=80,target=8080,proxy-protocol=v2,accept-proxy-protocol=true"
    (port,) = create("--publish", port_text).ports
    assert port == Port(
        target=8080, published=80, proxy_protocol=ProxyProtocol.V2, accepts_proxy_protocol=True
    )
    assert create("--publish", format_port(port)).ports == (port,)
    (port,) = create("--publish", "53:53/udp").ports
    assert format_port(port) == "53:53/udp"


def test_app_protocol_is_preserved() -> None:
    spec = create("--publish", "target=80,app-protocol=http")
    assert spec.ports == (Port(target=80, app_protocol="http"),)
    assert format_port(spec.ports[0]) == "target=80,app-protocol=http"
    port = load(service("ports: [{target: 80, app_protocol: http}]"))
    assert port.only.ports == spec.ports
    assert port.warnings == ()
    written = stack_values(port.spec)["services"]["a"]["ports"]
    assert written[0]["app_protocol"] == "http"


def test_exposed_ports() -> None:
    spec = create("--expose", "9000-9001", "--expose", "53/udp", "--expose", "9000")
    texts = [format_exposed_port(port) for port in spec.exposed]
    assert texts == ["9000/tcp", "9001/tcp", "53/udp"]
    changed = update(spec, "--expose-rm", "9000", "--expose-add", "1", "--expose-add", "53/udp")
    assert [port.target for port in changed.exposed] == [9001, 53, 1]


def test_dnsrr_endpoint_mode() -> None:
    spec = create("--endpoint-mode", "dnsrr")
    assert spec.endpoint_mode is EndpointMode.DNSRR
    assert update(spec, "--replicas", "2").endpoint_mode is EndpointMode.DNSRR
    assert update(spec, "--endpoint-mode", "vip").endpoint_mode is EndpointMode.VIP
    host_port = "published=80,target=80,mode=host"
    assert create("--endpoint-mode", "dnsrr", "--publish", host_port).ports
    with pytest.raises(Failure, match="port 80:80/tcp cannot be published in ingress mode"):
        create("--endpoint-mode", "dnsrr", "--publish", "80:80")
    with pytest.raises(Failure, match="publish it with mode=host, or use --endpoint-mode vip"):
        update(FULL, "--endpoint-mode", "dnsrr")


def test_new_command_clears_the_entrypoint_but_args_keep_it() -> None:
    changed = update(PLAIN, "--entrypoint", "env -i", "--args", "serve 'a b'")
    assert changed.task.run.command == ("env", "-i")
    assert changed.task.run.args == ("serve", "a b")
    updated = update(changed, "--args", "x")
    assert (updated.task.run.command, updated.task.run.args) == (("env", "-i"), ("x",))
    updated = update(changed, "--", "x")
    assert (updated.task.run.command, updated.task.run.args) == ((), ("x",))
    with pytest.raises(Failure, match="cannot be combined with a command"):
        update(PLAIN, "--args", "x", "--", "y")


def test_preferences_are_added_once_and_removed() -> None:
    flags = "--placement-pref-add spread=node.labels.rack --placement-pref-add spread="
    changed = update(FULL, *flags.split()[:2])
    assert changed.task.placement.preferences == ("node.labels.zone", "node.labels.rack")
    assert update(changed, *flags.split()[:2]) == changed
    removed = update(changed, "--placement-pref-rm", "spread=node.labels.zone")
    assert removed.task.placement.preferences == ("node.labels.rack",)
    assert update(FULL, "--replicas-max-per-node", "0").task.placement.max_replicas_per_node is None


def test_drain_timeout_defaults_to_the_stop_grace_period() -> None:
    assert PLAIN.task.run.drain_ns == PLAIN.task.run.stop_grace_ns
    no_drain = update(PLAIN, "--drain-timeout", "0s")
    assert no_drain.task.run.drain_ns == 0
    assert update(no_drain, "--drain-timeout", "") == PLAIN


def test_constraints_are_compared_ignoring_whitespace() -> None:
    assert update(FULL, "--constraint-add", "node.role == worker") == FULL
    changed = update(FULL, "--constraint-rm", "node.role == worker")
    assert changed.task.placement.constraints == ()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--env-rm C", "--env-rm: 'C' not found; current values: A, B"),
        ("--label-rm x", "--label-rm: 'x' not found; current values: team"),
        (
            "--publish-rm 82",
            "--publish-rm: '82/tcp' not found; current values: 8080:80/tcp, 81/tcp",
        ),
        (
            "--publish-rm target=7,published=8,mode=host",
            "'published=8,target=7,mode=host' not found",
        ),
        (
            "--constraint-rm node.id==x",
            "'node.id==x' not found; current values: node.role==worker",
        ),
        ("--placement-pref-rm spread=node.labels.a", "current values: node.labels.zone"),
        ("--network-rm back", "--network-rm: 'back' not found; current values: front"),
        ("--expose-rm 81", "--expose-rm: '81/tcp' not found; current values: 9100/tcp"),
    ],
)
def test_removing_a_missing_item_changes_nothing_and_lists_current_values(
    flags: str, message: str
) -> None:
    assert update(FULL, *flags.split()) == FULL
    assert message in missing_warnings(FULL, flags)
    assert "current values: none" in missing_warnings(PLAIN, flags)


def test_long_list_of_current_values_is_truncated() -> None:
    full = replace(PLAIN, labels=tuple((f"l{number:02}", "") for number in range(12)))
    assert missing_warnings(full, "--label-rm x").endswith("l08, l09 and 2 more")
    assert missing_warnings(full, "--label-rm l03") == ""


def test_empty_update_is_detected() -> None:
    def is_empty(*words: str) -> bool:
        return service_flags.is_empty(
            parse_as(ServiceUpdateOptions, ["service", "update", "web", *words])
        )

    assert is_empty()
    assert is_empty("-d", "-q", "--rollback", "--timeout", "3s")
    for args in (
        ("--replicas", "0"),
        ("--force",),
        ("--env-rm", "A"),
        ("--", "x"),
        ("--args", ""),
    ):
        assert not is_empty(*args)


def test_empty_health_command_is_rejected() -> None:
    for line in ("", " "):
        with pytest.raises(Failure, match="--health-cmd: command must not be empty"):
            create("--health-cmd", line)


def test_no_healthcheck_disables_the_health_check() -> None:
    assert update(FULL, "--no-healthcheck").task.run.health == HealthCheck(test=("NONE",))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--publish 80:0", "--publish: port 0 is out of range"),
        ("--publish 53/sctp", "--publish: protocol 'sctp' is not supported yet; use 'tcp' or"),
        ("--expose 80:80", "--expose: '80:80' is a port mapping"),
        (
            "--expose x",
            "--expose: 'x' is not a port number; expected a port such as '80' or '53/udp'",
        ),
        ("--network name=", "--network: 'name' is required"),
        ("--network alias=a", "--network: 'name' is required"),
        ("--network name=a,mac-address=b", "unknown option 'mac-address'"),
        ("--network name=a,name=b", "'name' is specified more than once"),
        (
            "--network a,b",
            "--network: invalid network name 'a,b'; repeat the option for each network",
        ),
        ("--endpoint-mode dns", "--endpoint-mode: invalid value 'dns': must be vip or dnsrr"),
        ("--env =x", "--env: a value has no name; expected NAME=VALUE"),
        ("--label =x", "--label: a value has no name; expected NAME=VALUE"),
        ("--limit-pids 99999999999999999999", "is too large; the limit is 2147483647"),
        ("--env A", "--env: 'A' has no value; expected NAME=VALUE"),
        ("--limit-memory much", "--limit-memory: invalid size 'much'"),
        ("--restart-delay 5", "--restart-delay: missing unit in duration '5'"),
        ("--restart-condition always", "invalid value 'always': must be none, on-failure or any"),
        (
            "--update-order fast",
            "--update-order: invalid value 'fast': must be stop-first or start-first",
        ),
        (
            "--rollback-failure-action rollback",
            "invalid value 'rollback': must be pause or continue",
        ),
        ("--update-max-failure-ratio 1.5", "must be between 0 and 1"),
        ("--update-max-failure-ratio nan", "must be between 0 and 1"),
        ("--update-parallelism -1", "out of range"),
        ("--publish published=80", "'target' is required"),
        ("--publish target=80,mode=any", "invalid value 'any': must be ingress or host"),
        ("--publish target=80,target=81", "'target' is specified more than once"),
        (
            "--publish target=80,protocol=udp,proxy-protocol=v1",
            "the PROXY protocol requires TCP",
        ),
        ("--publish target=80,proxy-protocol=v3", "invalid value 'v3': must be none, v1 or v2"),
        ("--publish target=80,accept-proxy-protocol=so", "invalid boolean 'so'"),
        ("--placement-pref node.labels.x", "must be spread=node.labels.NAME"),
        ("--log-opt max-age=3", "invalid --log-opt 'max-age': must be one of max-size, max-file"),
        ("--log-opt max-size=x", "--log-opt max-size: invalid size 'x'"),
        ("--health-interval 1s", "add --health-cmd"),
        ("--health-cmd x --no-healthcheck", "conflicts with --health-"),
        ("--health-cmd x --health-retries=-1", "--health-retries: -1 is out of range"),
    ],
)
def test_invalid_flag_error_names_the_flag(flags: str, message: str) -> None:
    with pytest.raises(Failure) as caught:
        create(*flags.split())
    assert message in str(caught.value)
    assert caught.value.code == 2


# ------------------------------------------------------------------------------- containers


def container_service(*args: str) -> ServiceSpec:
    options = parse_as(ServiceCreateOptions, ["service", "create", "--name", "x", *args])
    return service_flags.build_spec(options, "docker")


def container_run_spec(*args: str) -> RunSpec:
    return container_service(*args).task.run


def test_first_argument_is_the_image_for_containers() -> None:
    run = container_run_spec("nginx:1.27", "--", "nginx", "-g", "daemon off;")
    assert (run.image, run.args) == ("nginx:1.27", ("nginx", "-g", "daemon off;"))
    with_flag = container_run_spec("--image", "nginx", "--", "sh")
    assert (with_flag.image, with_flag.args) == ("nginx", ("sh",))
    with pytest.raises(Failure, match="an image is required"):
        container_run_spec()


def test_flags_after_the_first_argument_belong_to_the_command() -> None:
    run = container_run_spec(
        "--env=A=1", "-l", "a=b", "nginx", "sh", "-c", "x", "-p", "80", "--", "--tty"
    )
    assert run.args == ("sh", "-c", "x", "-p", "80", "--", "--tty")
    assert (run.image, run.env, run.container.is_tty) == ("nginx", (("A", "1"),), False)
    options = parse_as(
        ExecOptions, ["exec", "-ieA=1", "-it", "-ie", "B=2", "web.1", "sh", "-i", "-u", "x"]
    )
    assert (options.task, options.command) == ("web.1", ["sh", "-i", "-u", "x"])
    assert (options.env, options.tty, options.user) == (["A=1", "B=2"], True, "")
    assert parse_as(ExecOptions, ["exec", "web.1", "--", "sh", "--", "x"]).command == [
        "sh",
        "--",
        "x",
    ]


def test_required_flag_after_the_command_is_an_error(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        parse_as(ServiceCreateOptions, ["service", "create", "nginx", "--name", "web"])
    assert (
        "--name was parsed as part of the command to run; move it before 'nginx'"
        in capsys.readouterr().err
    )
    args = ["service", "create", "--name=web", "run", "--name", "x"]
    assert parse_as(ServiceCreateOptions, args).command == ["run", "--name", "x"]


def test_container_flags() -> None:
    run = container_run_spec(
        *("--mount", "type=bind,src=/srv,dst=/data,ro", "--mount", "source=v,target=/v,movable"),
        *("--mount", "type=tmpfs,target=/tmp,tmpfs-size=16m,tmpfs-mode=1777"),
        *("--config", "app.json", "--secret", "source=key,target=/k,uid=5,mode=0400"),
        *("--cap-add", "NET_ADMIN", "--sysctl", "net.core.somaxconn=9", "--ulimit", "nofile=1:2"),
        *("--host", "db:10.0.0.1", "--dns", "1.1.1.1", "--init", "--read-only", "--tty"),
        *("--container-label", "a=b", "--network", "host", "web:1"),
    )
    assert run.mounts == (
        Mount(kind=MountKind.BIND, source="/srv", target="/data", is_read_only=True),
        Mount(kind=MountKind.VOLUME, source="v", target="/v", is_movable=True),
        Mount(kind=MountKind.TMPFS, target="/tmp", size_bytes=16 << 20, mode=0o1777),
    )
    assert run.configs == (FileReference(name="app.json"),)
    assert run.secrets == (FileReference(name="key", target="/k", uid="5", mode=0o400),)
    assert run.container == ContainerSpec(
        network_mode="host",
        labels=(("a", "b"),),
        dns=("1.1.1.1",),
        extra_hosts=("db:10.0.0.1",),
        init=True,
        is_read_only=True,
        is_tty=True,
        cap_add=("NET_ADMIN",),
        sysctls=(("net.core.somaxconn", "9"),),
        ulimits=(Ulimit(name="nofile", soft=1, hard=2),),
    )


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--mount type=bind,source=/x", "'target' is required"),
        (
            "--mount type=disk,target=/x",
            "invalid value 'disk': must be volume, bind, tmpfs or image",
        ),
        ("--mount target=/x,color=red", "unknown option 'color'"),
        ("--secret target=/x", "'source' is required"),
        ("--ulimit nofile", "such as nofile=1024:4096"),
        ("--network host --network front", "cannot be combined with other networks"),
    ],
)
def test_invalid_container_flags(flags: str, message: str) -> None:
    with pytest.raises(Failure, match=re.escape(message)):
        container_run_spec(*flags.split(), "web:1")


def test_update_adds_and_removes_mounts_configs_and_secrets() -> None:
    spec = container_service("--config", "a", "web:1")
    changed = update(spec, "--config-rm", "a", "--secret-add", "key", "--mount-add", "target=/d")
    run = changed.task.run
    assert (run.configs, run.secrets) == ((), (FileReference(name="key"),))
    assert [mount.target for mount in run.mounts] == ["/d"]
    assert update(changed, "--mount-rm", "/d").task.run.mounts == ()
    replaced = update(changed, "--mount-add", "target=/d,ro", "--secret-add", "source=key,uid=5")
    assert [mount.is_read_only for mount in replaced.task.run.mounts] == [True]
    assert replaced.task.run.secrets == (FileReference(name="key", uid="5"),)


# The initial flags, the update flags, and the flags that are equivalent to the result.
CHANGES = [
    ("--group a --group b", "--group-rm a --group-add c --group-add b", "--group b --group c"),
    (
        "--host a:::1 --host a:1.1.1.1 --host b:::1",
        "--host-rm a:::1",
        "--host a:1.1.1.1 --host b:::1",
    ),
    ("--host a:::1 --host a:1.1.1.1 --host b:::1", "--host-rm a", "--host b:::1"),
    ("--host a:::1", "--host-add a:1.1.1.1", "--host a:::1 --host a:1.1.1.1"),
    ("--dns 1.1.1.1", "--dns-rm 1.1.1.1 --dns-add 9.9.9.9", "--dns 9.9.9.9"),
    ("--dns-search a", "--dns-search-rm a --dns-search-add b", "--dns-search b"),
    ("--dns-option a", "--dns-option-rm a --dns-option-add b", "--dns-option b"),
    ("--sysctl a=1 --sysctl b=1", "--sysctl-rm b --sysctl-add a=2", "--sysctl a=2"),
    (
        "--ulimit nofile=1 --ulimit core=0",
        "--ulimit-rm core --ulimit-add nofile=2:3",
        "--ulimit nofile=2:3",
    ),
    (
        "--container-label a=1 --container-label b=",
        "--container-label-rm a",
        "--container-label b=",
    ),
    ("--network host", "--network-rm host --network-add front", "--network front"),
    ("--network front", "--network-rm front --network-add none", "--network none"),
    (
        "--hostname a -t --init --read-only",
        "--hostname b --tty=false",
        "--hostname b --init --read-only",
    ),
    (
        "--memory-swap 1g",
        "--memory-swap -1 --memory-swappiness 0",
        "--memory-swap=-1 --memory-swappiness 0",
    ),
    ("--oom-score-adj=-5", "--oom-score-adj 7 --init=false", "--oom-score-adj 7 --init=false"),
    ("--cap-add SYS_TIME", "--cap-add NET_RAW", "--cap-add SYS_TIME --cap-add NET_RAW"),
    # As in Docker, the opposite flag first restores the image's default, and only then reverses it.
    ("--cap-drop NET_RAW", "--cap-add CAP_NET_RAW", ""),
    ("--cap-add NET_RAW", "--cap-drop net_raw", ""),
    ("--cap-add NET_RAW", "--cap-add NET_RAW", "--cap-add NET_RAW"),
    ("", "--cap-add NET_RAW --cap-drop NET_RAW", "--cap-add NET_RAW"),
    ("--cap-add NET_RAW", "--cap-drop ALL", "--cap-add NET_RAW --cap-drop ALL"),
    ("--cap-drop NET_RAW --cap-drop KILL", "--cap-drop ALL", "--cap-drop ALL"),
    ("--cap-drop KILL --cap-add CHOWN", "--cap-drop RESET", "--cap-add CHOWN"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "flags", "after"), CHANGES)
def test_update_edits_container_settings(before: str, flags: str, after: str) -> None:
    old = container_service(*before.split(), "web:1")
    assert update(old, *flags.split()) == container_service(*after.split(), "web:1")
    assert missing_warnings(old, flags) == ""


@pytest.mark.parametrize(
    "mount",
    [
        Mount(
            kind=MountKind.BIND,
            source="/srv",
            target="/data",
            is_read_only=True,
            propagation="rslave",
            creates_host_path=True,
        ),
        Mount(
            kind=MountKind.VOLUME,
            source="v",
            target="/v",
            is_movable=True,
            is_no_copy=True,
            subpath="a/b",
            driver="nfs",
            driver_options=(("device", ":/x=y"), ("o", "rw")),
            labels=(("a", "b"), ("c", "")),
        ),
        Mount(
            kind=MountKind.TMPFS,
            target="/t",
            driver_options=(("exec", ""), ("uid", "5")),
            size_bytes=1000,
            mode=0o700,
        ),
    ],
    ids=lambda mount: mount.kind.value,
)
def test_mount_format_round_trip(mount: Mount) -> None:
    assert container_run_spec("--mount", format_mount(mount), "web:1").mounts == (mount,)


def test_file_reference_format_round_trip() -> None:
    references = (
        FileReference(name="a", target="/etc/a"),
        FileReference(name="b", target="x", uid="5", gid="6", mode=0o400),
    )
    texts = [format_key_values(reference, CONFIGS.options) for reference in references]
    assert (
        container_run_spec("--config", texts[0], "--config", texts[1], "web:1").configs
        == references
    )


def test_update_without_capability_flags_keeps_their_spelling() -> None:
    spec = with_value(container_service("web:1"), "task.run.container.cap_add", ("ALL", "cap_kill"))
    assert update(spec, "--replicas", "1") == spec


def test_log_driver_flags() -> None:
    run = container_run_spec("--log-driver", "syslog", "--log-opt", "tag=a", "web:1")
    assert (run.container.log_driver, run.container.log_options) == ("syslog", (("tag", "a"),))
    spec = container_service(
        "--log-driver", "syslog", "--log-opt", "tag=a", "--log-opt", "b=c", "web:1"
    )
    updated = update(spec, "--log-opt", "tag=x").task.run.container
    assert updated.log_options == (("b", "c"), ("tag", "x"))
    assert update(spec, "--log-driver", "gelf").task.run.container.log_options == ()
    # An explicit file driver must override the engine's default driver.
    explicit = update(spec, "--log-driver", "json-file", "--log-opt", "max-file=3").task.run
    assert explicit.container == ContainerSpec(
        log_driver="json-file", log_options=(("max-file", "3"),)
    )


def test_container_defaults_to_the_stop_signal_and_health_check_of_its_image() -> None:
    assert container_run_spec("web:1").stop_signal == ""
    assert container_run_spec("--stop-signal", "QUIT", "web:1").stop_signal == "SIGQUIT"
    spec = container_service("--health-interval", "1s", "web:1")
    assert spec.task.run.health == HealthCheck(
        interval_ns=S, unset=("timeout_ns", "start_interval_ns", "retries")
    )
    disabled = update(spec, "--no-healthcheck")
    assert update(disabled, "--health-retries", "3").task.run.health == HealthCheck(
        unset=("interval_ns", "timeout_ns", "start_interval_ns")
    )


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            "spec.task.run.mounts[1].source: 'x' must be an absolute path on the node",
            "--mount-add source: 'x' must be an absolute path on the node",
        ),
        ("spec.ports[0].published: port 80/tcp is taken", "--publish-add: port 80/tcp is taken"),
        ("task.run.container.sysctls.kernel.x: is none", "--sysctl-add kernel.x: is none"),
        ("spec.task.run.container.cap_add[0]: 'X' is none", "--cap-add: 'X' is none"),
        ("spec.task.run.container.hostname: 'a b' is none", "--hostname: 'a b' is none"),
        ("spec.task.run.health.test: needs a command", "--health-cmd: needs a command"),
        ("spec.replicas: too many", "--replicas: too many"),
        ("spec.somewhere: x", "spec.somewhere: x"),
        ("no colon", "no colon"),
    ],
)
def test_manager_errors_name_the_flag_instead_of_the_field(message: str, expected: str) -> None:
    field = message.partition(": ")[0]
    assert service_flags.replace_field_with_flag(message, field, is_new=False) == expected
    assert service_flags.replace_field_with_flag(message, field, is_new=True) == expected.replace(
        "t-add", "t"
    ).replace("sysctl-add", "sysctl").replace("publish-add", "publish")


def test_global_service_rejects_replicas() -> None:
    spec = create("--mode", "global")
    assert spec == replace(PLAIN, mode=ServiceMode.GLOBAL)
    pattern = r"^--replicas: not supported in a global mode"
    with pytest.raises(Failure, match=pattern):
        create("--mode", "global", "--replicas", "1")
    with pytest.raises(Failure, match=pattern):
        update(spec, "--replicas", "1")


def test_readiness_flags_add_change_and_remove_the_check() -> None:
    spec = update(update(PLAIN, "--ready-tcp", "5432"), "--ready-timeout", "1s")
    assert spec.task.run.ready == HealthCheck(test=("TCP", "5432"), interval_ns=2 * S, timeout_ns=S)
    assert update(spec, "--no-ready") == PLAIN
    with pytest.raises(Failure, match="no readiness check to modify"):
        update(PLAIN, "--ready-interval", "1s")
    with pytest.raises(Failure, match="mutually exclusive"):
        update(PLAIN, "--health-cmd", "probe", "--health-http", "80/")
