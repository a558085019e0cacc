"""Hypothesis strategies for the stacks and container services that a stack file can express."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.spec import container, storage
from skep.domain.spec import service as spec
from skep.domain.spec.jobs import Overlap, Schedule
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import MountKind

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
PATHS = st.sampled_from(["/a", "/a/b", "/c d", "/e$f", "/x:y"])
CONTAINER_WORD = st.sampled_from(["a", "b-1", "no", "null", "5", "a.b", "~"])
NUMBERS = st.none() | st.integers(1, 1000)
VOLUMES: list[dict[str, Any]] = [
    {"source": ""},
    {"source": "s_data"},
    {"source": "data", "driver": "nfs", "driver_options": pairs({"o": "$a"}), "is_movable": True},
    {"source": "out-{{.Task.Slot}}", "labels": pairs({"a": "b"})},
]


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
    group_add=short_tuple(CONTAINER_WORD),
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
