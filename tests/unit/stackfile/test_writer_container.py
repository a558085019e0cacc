"""Tests that a rendered stack of containers parses back to the same stack."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import pairs, replace
from skep.domain.spec import container, storage
from skep.domain.spec import service as spec
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import MountKind
from skep.explain.yamltext import to_yaml
from skep.stackfile import ParsedStack, ReadOptions, StackText, read, stack_values
from tests.unit.stackfile.files import REFERENCED_FILES, load, whole_files
from tests.unit.stackfile.files import container as a_container
from tests.unit.stackfile.test_storage import FILES, TOP
from tests.unit.stackfile.test_writer import FULL_TEXT, LABELS, WORDS, health, tasks

PATHS = st.sampled_from(["/a", "/a/b", "/c d", "/e$f", "/x:y"])
WORD = st.sampled_from(["a", "b-1", "no", "null", "5", "a.b", "~"])
NUMBERS = st.none() | st.integers(1, 1000)


def choice(*values: Any) -> st.SearchStrategy[Any]:
    return st.sampled_from(values)


def short_tuple(strategy: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.lists(strategy, max_size=3, unique=True).map(tuple)


ulimits = st.dictionaries(choice("core", "nofile", "nproc"), st.integers(0, 9), max_size=2).map(
    lambda limits: tuple(
        container.Ulimit(name=name, soft=number, hard=hard)
        for name, number in limits.items()
        for hard in [number + len(name) % 2]
    )
)
devices = st.lists(
    st.builds(
        container.Device,
        source=choice("/dev/a", "/dev/b:c"),
        target=choice("", "/dev/x"),
        permissions=choice("rwm", "r"),
    )
    | st.just(container.Device(source="nvidia.com/gpu=all")),
    max_size=2,
    unique_by=lambda device: device.target or device.source,
).map(tuple)
requests = st.builds(
    container.DeviceRequest,
    driver=choice("", "nvidia"),
    count=st.integers(-1, 5),
    capabilities=choice(("gpu",), ("gpu", "compute"), ("tpu",)),
    options=LABELS,
) | st.builds(
    container.DeviceRequest,
    device_ids=choice(("0",), ("a", "b")),
    capabilities=st.just(("gpu",)),
)
block_limits = st.builds(
    container.BlockLimit,
    kind=choice("weight_device", "device_read_bps", "device_write_iops"),
    path=choice("/dev/a", "/dev/$b"),
    rate=st.integers(10, 1000),
)
plain = st.builds(
    container.ContainerSpec,
    hostname=choice("", "web", "{{.Task.Slot}}.a"),
    domainname=choice("", "example.com"),
    labels=LABELS,
    annotations=LABELS,
    dns=choice((), ("1.1.1.1", "::1")),
    dns_search=choice((), ("a.b",)),
    dns_options=choice((), ("ndots:2",)),
    extra_hosts=short_tuple(choice("a:1.2.3.4", "a:::1", "b:host-gateway")),
    init=choice(None, True, False),
    is_read_only=st.booleans(),
    is_privileged=st.booleans(),
    is_tty=st.booleans(),
    is_stdin_open=st.booleans(),
    cap_add=short_tuple(choice("ALL", "CHOWN", "CAP_KILL")),
    cap_drop=short_tuple(choice("ALL", "CHOWN")),
    group_add=short_tuple(WORD),
    security_opt=short_tuple(
        choice("label=user:$a", "seccomp=unconfined", "no-new-privileges=true")
    ),
    sysctls=choice((), (("net.core.somaxconn", "5"), ("net.ipv4.ip_local_port_range", "1 2"))),
    ulimits=ulimits,
    devices=devices,
    device_requests=st.lists(requests, max_size=2).map(tuple),
    device_cgroup_rules=choice((), ("c 1:* rwm",)),
    shm_bytes=choice(None, 64 * 2**20, 12345),
    memory_swap_bytes=choice(None, -1),
    memory_swappiness=choice(None, 0, 60),
    oom_score_adj=choice(None, -5, 0, 5),
    is_oom_kill_disabled=st.booleans(),
    cpu_shares=choice(None, 2, 512),
    cpu_realtime_period=NUMBERS,
    cpu_realtime_runtime=NUMBERS,
    cpuset=choice("", "0-2,5"),
    block_weight=choice(None, 10, 500),
    # At most one, because the writer groups limits by kind.
    block_limits=st.lists(block_limits, max_size=1).map(tuple),
    cgroup_parent=choice("", "/a$b"),
    cgroupns_mode=choice("", "host", "private"),
    ipc=choice("", "host", "shareable", "none"),
    pid=choice("", "host"),
    userns_mode=choice("", "host"),
    isolation=choice("", "default"),
    runtime=choice("", "runsc"),
    storage_options=LABELS,
    pull_policy=st.sampled_from(container.PullPolicy),
)
VOLUMES: list[dict[str, Any]] = [
    {"source": ""},
    {"source": "s_data"},
    {"source": "data", "driver": "nfs", "driver_options": pairs({"o": "$a"}), "is_movable": True},
    {"source": "out-{{.Task.Slot}}", "labels": pairs({"a": "b"})},
]
volume_mounts = st.builds(
    lambda more, **fields: storage.Mount(kind=MountKind.VOLUME, **fields, **more),
    choice(*VOLUMES),
    target=PATHS,
    is_read_only=st.booleans(),
    is_no_copy=st.booleans(),
)
bind_mounts = st.builds(
    storage.Mount,
    kind=st.just(MountKind.BIND),
    source=PATHS,
    target=PATHS,
    is_read_only=st.booleans(),
    is_movable=st.booleans(),
    propagation=choice("", "rslave"),
    creates_host_path=st.booleans(),
)
memory_mounts = st.builds(
    storage.Mount,
    kind=st.just(MountKind.TMPFS),
    target=choice("/t", "/t/u"),
    is_read_only=st.booleans(),
    size_bytes=choice(None, 64 * 2**20, 5),
    mode=choice(None, 0, 0o1777),
    driver_options=choice((), pairs({"exec": "", "uid": "5"})),
)
mounts = st.lists(
    volume_mounts | bind_mounts | memory_mounts, max_size=4, unique_by=lambda mount: mount.target
).map(lambda drawn: tuple(sorted(drawn, key=_is_short)))


def _is_short(mount: storage.Mount) -> bool:
    return mount.kind is MountKind.TMPFS and bool(mount.driver_options)


def file_references(*names: str) -> st.SearchStrategy[tuple[storage.FileReference, ...]]:
    use = st.builds(
        lambda name, target, **fields: storage.FileReference(
            name=name, target=f"/{name}{target}", **fields
        ),
        choice(*names),
        choice("", "/x"),
        uid=choice("0", "5"),
        gid=choice("0", "6"),
        mode=choice(0o444, 0o400, 0),
    )
    return st.lists(use, max_size=2, unique_by=lambda reference: reference.name).map(tuple)


@st.composite
def services(draw: st.DrawFn) -> ServiceSpec:
    task = draw(tasks)
    settings_ = draw(plain)
    log_driver = draw(choice("", "json-file", "syslog"))
    limits = choice((), (("max-file", "3"), ("max-size", "10m")))
    log_options = draw(LABELS if log_driver == "syslog" else limits)
    settings_ = replace(settings_, log_driver=log_driver, log_options=log_options)
    mode = draw(choice("", "host", "none"))
    if mode:
        settings_ = replace(settings_, network_mode=mode, sysctls=())
    run = replace(
        task.run,
        image=draw(choice("nginx", "a.b:5/c@sha256:" + "0" * 64)),
        command=draw(WORDS | st.just(("",))),
        args=draw(WORDS),
        working_dir=draw(choice("", "/$a")),
        stop_signal=draw(choice("", "SIGTERM", "SIGQUIT")),
        health=draw(st.none() | health | health.map(lambda check: replace(check, test=()))),
        log=spec.LogPolicy(),
        container=settings_,
        mounts=draw(mounts),
        configs=draw(file_references("s_site", "site", "s_s_site")),
        secrets=draw(file_references("s_key", "key")),
    )
    if (*run.command, *run.args)[:1] == ("",) and run.command != ("",):
        run = replace(run, args=())
    networks = (spec.NetworkUse(network="s_default", aliases=("a",)),)
    return ServiceSpec(
        name="s_a",
        task=replace(task, run=run, engine="docker", networks=() if mode else networks),
        labels=draw(LABELS),
    )


def reparse(values: Any) -> ParsedStack:
    options = ReadOptions({"KEY": "k"}, directory="/elsewhere", open=REFERENCED_FILES.__getitem__)
    return read([StackText("again.yml", to_yaml(values, allow_unicode=False))], options)


@whole_files
@given(services())
def test_any_container_service_round_trips(service: ServiceSpec) -> None:
    used = bool(service.task.networks)
    networks = (spec.NetworkSpec(name="s_default"),) if used else ()
    stack = StackSpec(name="s", services=(service,), networks=networks)
    assert reparse(stack_values(stack)).spec == stack


@given(FULL_TEXT)
def test_any_user_round_trips(user: str) -> None:
    run = spec.RunSpec(image="a", stop_signal="", user=user)
    task = spec.TaskSpec(run=run, engine="docker", networks=(spec.NetworkUse(network="n"),))
    service = ServiceSpec(name="s_a", task=replace(task, networks=_attachment("n", "a")))
    stack = StackSpec(name="s", services=(service,))
    assert reparse(stack_values(stack)).spec == stack


def _attachment(network: str, alias: str) -> tuple[spec.NetworkUse, ...]:
    return (spec.NetworkUse(network=network, aliases=(alias,)),)


def test_configs_and_secrets_are_rendered_with_their_source() -> None:
    lines = ("configs: [site, greet]", "secrets: [key, file, outer]")
    stack = load(a_container(*lines, top=FILES), WHO="$you", KEY="k").read
    values = stack_values(stack.spec, stack.origins)
    assert values["configs"] == {
        "site": {"file": "/srv/site.conf", "labels": {"a": "b"}},
        "greeting": {"content": "hello $$you\n", "name": "greeting"},
    }
    assert values["secrets"] == {
        "key": {"environment": "KEY"},
        "file": {"file": "/srv/site.conf"},
        "outer-key": {"external": True},
    }
    second = reparse(values)
    assert (second.configs, second.secrets, second.spec) == (
        stack.configs,
        stack.secrets,
        stack.spec,
    )


def test_volumes_are_rendered_under_their_keys() -> None:
    line = "volumes: ['data:/a', 'named:/b', 'out:/c', '/d']"
    stack = load(a_container(line, top=TOP)).read
    values = stack_values(stack.spec)
    assert values["volumes"] == {
        "data": None,
        "out": {"external": True},
        "shared": {
            "name": "shared",
            "driver": "nfs",
            "driver_opts": {"share": "a:/b"},
            "labels": {"x": "y"},
        },
    }
    assert values["x-engine"] == "docker"
    assert reparse(values).spec == stack.spec


def test_mixed_engines_are_rendered_per_service() -> None:
    stack = load(
        """\
        services:
          a: {image: nginx, x-engine: docker}
          b: {command: x}
        """
    ).spec
    values = stack_values(stack)
    assert [entry["x-engine"] for entry in values["services"].values()] == ["docker", "process"]
    assert reparse(values).spec == stack


def test_devices_are_rendered_in_docker_compatible_form() -> None:
    line = "devices: [/dev/a, '/dev/b:/dev/c', '/dev/d:r', nvidia.com/gpu=all]"
    devices = stack_values(load(a_container(line)).spec)["services"]["a"]["devices"]
    assert devices == ["/dev/a", "/dev/b:/dev/c:rwm", "/dev/d:/dev/d:r", "nvidia.com/gpu=all"]
