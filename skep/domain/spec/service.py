"""Specs of services and stacks: what users ask for. Nothing here is observed or allocated.

Durations are integer nanoseconds. An optional field is absent, never zero: zero is a value.
Defaults are Docker Swarm's, except where a comment says otherwise.
"""

from __future__ import annotations

import enum

from skep.domain.base import SECOND_NS, Pairs, Struct, replace
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Dependency
from skep.domain.spec.storage import FileReference, Mount

NAMESPACE = "default"
# How often a task of a scheduled job is tried again if the user hasn't said it, as in Kubernetes. A
# run without a limit would keep all later ones from starting.
SCHEDULED_ATTEMPTS = 6
# Engines: programs that run directly on the node, or containers.
PROCESS = "process"
DOCKER = "docker"
ENGINES = (PROCESS, DOCKER)


class ServiceMode(enum.Enum):
    """How many tasks a service has: a number, or one on each suitable node. Those of jobs end."""

    REPLICATED = "replicated"
    GLOBAL = "global"
    REPLICATED_JOB = "replicated-job"
    GLOBAL_JOB = "global-job"

    @property
    def is_job(self) -> bool:
        """Whether tasks are to complete."""
        return self in (ServiceMode.REPLICATED_JOB, ServiceMode.GLOBAL_JOB)

    @property
    def is_counted(self) -> bool:
        """Whether the spec sets the number of tasks."""
        return self in (ServiceMode.REPLICATED, ServiceMode.REPLICATED_JOB)


class Protocol(enum.Enum):
    """The transport protocol of a port."""

    TCP = "tcp"
    UDP = "udp"


class ProxyProtocol(enum.Enum):
    """Version of the PROXY protocol header that passes tasks the client's address."""

    NONE = "none"
    V1 = "v1"
    V2 = "v2"


class EndpointMode(enum.Enum):
    """Whether a service's name is one virtual address, or the addresses of its tasks."""

    VIP = "vip"
    DNSRR = "dnsrr"


class Balance(enum.Enum):
    """How an ingress listener picks the next endpoint."""

    ROUND_ROBIN = "round_robin"
    LEAST_CONNECTIONS = "least_connections"


class PortMode(enum.Enum):
    """Where a published port listens: on every node, or only on those that run a task."""

    INGRESS = "ingress"
    HOST = "host"


class UpdateOrder(enum.Enum):
    """Whether a slot's old task stops before its new one starts, or once that one is healthy."""

    STOP_FIRST = "stop_first"
    START_FIRST = "start_first"


class FailureAction(enum.Enum):
    """The reaction of an update to too many failed slots."""

    PAUSE = "pause"
    CONTINUE = "continue"
    ROLLBACK = "rollback"


class Fencing(enum.Enum):
    """How a service relates to default fencing; see `skep.domain.fencing`."""

    KEEP = "keep"
    """The user opted out with `x-on-disconnect: keep`."""
    DEFAULT = "default"
    """Managers set `TaskSpec.stop_after_disconnect_ns`; the user did not."""


class RestartCondition(enum.Enum):
    """When to replace a task that has ended."""

    NONE = "none"
    ON_FAILURE = "on_failure"
    ANY = "any"


class Port(Struct, frozen=True, kw_only=True):
    """A published port. In mode `ingress`, every node listens on it and forwards to a healthy task
    on any node; in mode `host`, only nodes that run a task listen, and forward to their own task.
    Without `published`, the allocator assigns one. With a `host_ip`, only nodes that have this
    address listen, and only on it. With `proxy_protocol`, each connection to a task starts with a
    header that names the client; `accepts_proxy_protocol` means that clients are load balancers
    that send such a header. `app_protocol`, such as "http", is informational only."""

    target: int
    published: int | None = None
    protocol: Protocol = Protocol.TCP
    balance: Balance = Balance.ROUND_ROBIN
    name: str = ""
    mode: PortMode = PortMode.INGRESS
    proxy_protocol: ProxyProtocol = ProxyProtocol.NONE
    accepts_proxy_protocol: bool = False
    host_ip: str = ""
    app_protocol: str = ""


class ExposedPort(Struct, frozen=True, kw_only=True):
    """A port that a service's tasks listen on for other services, and that isn't published.

    The relay plane opens the service's virtual address only on published and exposed ports; the
    kernel plane opens it on all ports.
    """

    target: int
    protocol: Protocol = Protocol.TCP


class RouteTls(enum.Enum):
    """How the ingress router serves a host: by plain HTTP, or by HTTPS with a certificate that the
    cluster orders, to which HTTP then redirects."""

    NONE = "none"
    AUTO = "auto"


class HttpRoute(Struct, frozen=True, kw_only=True):
    """Requests that the ingress router forwards to a service: those for `host` whose path begins
    with `path`. `port` is the tasks'; by default it is their only published or exposed port, else
    80."""

    host: str
    path: str = ""
    port: int | None = None
    tls: RouteTls = RouteTls.NONE


class NetworkUse(Struct, frozen=True, kw_only=True):
    """A network that a service's tasks join, with more DNS names there and driver options."""

    network: str
    aliases: tuple[str, ...] = ()
    driver_options: Pairs = ()


class HealthCheck(Struct, frozen=True, kw_only=True):
    """How a task's health is tested.

    `test` is ("CMD", program, argument ...) or ("CMD-SHELL", line); ("NONE",) tests nothing, and an
    empty one is the test of the container's image. A task is STARTING until its first success;
    failures within `start_period_ns` don't count; `retries` failures in a row make it unhealthy.
    The first test begins soon after the start, however long the interval.

    `unset` are the fields that a client of Docker's API has left out. It finds them absent again:
    Ansible would take a default that it hasn't written for a change.
    """

    test: tuple[str, ...] = ()
    interval_ns: int = 30 * SECOND_NS
    timeout_ns: int = 30 * SECOND_NS
    retries: int = 3
    start_period_ns: int = 0
    start_interval_ns: int = 5 * SECOND_NS
    unset: tuple[str, ...] = ()

    @property
    def has_test(self) -> bool:
        """Whether the spec has a test of its own. Managers don't know whether the image has one."""
        return self.test[:1] not in ((), ("NONE",))

    @property
    def start_bound_ns(self) -> int:
        """The additional time that a task may need to become healthy: the start period, and one
        test."""
        return 0 if self.test == ("NONE",) else self.start_period_ns + self.timeout_ns


class Resources(Struct, frozen=True, kw_only=True):
    """Amounts of resources, CPU in billionths of a core. An absent one has no limit."""

    cpu_nano: int | None = None
    memory_bytes: int | None = None
    pids: int | None = None


class RestartPolicy(Struct, frozen=True, kw_only=True):
    """When and how soon an ended task is replaced."""

    condition: RestartCondition = RestartCondition.ANY
    delay_ns: int = 5 * SECOND_NS
    max_attempts: int | None = None
    window_ns: int | None = None


class Platform(Struct, frozen=True, kw_only=True):
    """An operating system and architecture, such as linux on amd64. An empty part matches any."""

    os: str = ""
    arch: str = ""


class Placement(Struct, frozen=True, kw_only=True):
    """Which nodes may run the tasks: `constraints` such as "node.labels.disk == ssd", which must
    all hold, and `platforms`, of which one must match.

    Tasks are spread evenly over the values of `preferences`, such as "node.labels.zone", the first
    one first. Without `max_replicas_per_node` there is no limit.
    """

    constraints: tuple[str, ...] = ()
    preferences: tuple[str, ...] = ()
    max_replicas_per_node: int | None = None
    platforms: tuple[Platform, ...] = ()


class UpdatePolicy(Struct, frozen=True, kw_only=True):
    """How tasks of one revision are replaced by those of another.

    `parallelism` slots change at the same time (0: all of them), and after each there is a pause of
    `delay_ns`. A slot has failed when its new task ends within `monitor_ns` after it became
    healthy, ends before that, or isn't healthy within `healthy_deadline_ns`, to which the start
    period of its health check and the time that its predecessor takes to stop are added. More than
    `max_failure_ratio` of the slots failed call for the `failure_action`.

    `failure_action` and `order` may be absent: managers then decide when an update begins.
    """

    parallelism: int = 1
    delay_ns: int = 0
    monitor_ns: int = 5 * SECOND_NS
    max_failure_ratio: float = 0.0
    failure_action: FailureAction | None = None
    order: UpdateOrder | None = None
    # Swarm has no such limit, and waits forever for a task that never starts.
    healthy_deadline_ns: int = 300 * SECOND_NS


class LogPolicy(Struct, frozen=True, kw_only=True):
    """How much of a task's output is kept on its node."""

    max_bytes: int = 10 * 1024 * 1024
    max_files: int = 2


class RunSpec(Struct, frozen=True, kw_only=True):
    """A program to run. `command` followed by `args` is the argument vector; in a container, empty
    ones are taken from the image.

    The engine "process" only displays `image`. Managers resolve the image's name at deployment and
    store the result in `image_digest`, "sha256:...", if they can. Command, args, env values and the
    health test may contain templates such as `{{.Task.Address}}`.

    Before the stop signal, the node waits up to `drain_timeout_ns` for connections with open
    requests; by default it is as long as the stop grace period, which starts after that. Between
    the two, `pre_stop` may take as long again.
    """

    image: str = ""
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    env: Pairs = ()
    working_dir: str = ""
    user: str = ""
    stop_signal: str = "SIGTERM"
    stop_grace_ns: int = 10 * SECOND_NS
    health: HealthCheck | None = None
    log: LogPolicy = LogPolicy()
    image_digest: str = ""
    mounts: tuple[Mount, ...] = ()
    configs: tuple[FileReference, ...] = ()
    secrets: tuple[FileReference, ...] = ()
    container: ContainerSpec = ContainerSpec()
    drain_timeout_ns: int | None = None
    pre_start: tuple[Hook, ...] = ()
    post_start: tuple[Hook, ...] = ()
    pre_stop: tuple[Hook, ...] = ()

    @property
    def drain_ns(self) -> int:
        """How long to wait for connections with open requests."""
        return self.stop_grace_ns if self.drain_timeout_ns is None else self.drain_timeout_ns

    @property
    def stop_ns(self) -> int:
        """The longest time from the last new connection until the task is killed."""
        return self.drain_ns + self.stop_grace_ns * (2 if self.pre_stop else 1)


class TaskSpec(Struct, frozen=True, kw_only=True):
    """The definition of a service's tasks.

    `stop_after_disconnect_ns` is for services that must never run twice: a worker that has had no
    contact with a leader for this long stops the task, and managers start no replacement before
    that. Without it the task keeps running, and is replaced as soon as its node is lost.
    """

    run: RunSpec
    engine: str = PROCESS
    limits: Resources = Resources()
    reservations: Resources = Resources()
    restart: RestartPolicy = RestartPolicy()
    placement: Placement = Placement()
    force_update: int = 0
    networks: tuple[NetworkUse, ...] = ()
    stop_after_disconnect_ns: int | None = None
    scratch_volumes: bool = False
    """Delete anonymous volumes with each task even if the service has a single replica."""

    @property
    def is_exclusive(self) -> bool:
        """Whether a slot must never run twice at the same time."""
        return self.stop_after_disconnect_ns is not None


class ServiceSpec(Struct, frozen=True, kw_only=True, cache_hash=True):
    """The desired state of a service. `update` and `rollback` say how tasks are replaced when the
    spec changes, and when a failed update is rolled back. `replicas` is the number of tasks in
    modes that count them; for a job, it is how many must complete, at most `max_concurrent` at a
    time (absent: no limit). `schedule` says when a job runs; without one, each new spec starts a
    run. `routes` are what the ingress router forwards to the service, in addition to what its
    labels for Traefik say. `written_defaults` are Docker's names of defaults that a client of its
    API has written out, and finds again."""

    name: str
    task: TaskSpec
    labels: Pairs = ()
    mode: ServiceMode = ServiceMode.REPLICATED
    replicas: int = 1
    ports: tuple[Port, ...] = ()
    update: UpdatePolicy = UpdatePolicy()
    rollback: UpdatePolicy = UpdatePolicy()
    endpoint_mode: EndpointMode = EndpointMode.VIP
    exposed: tuple[ExposedPort, ...] = ()
    max_concurrent: int | None = None
    schedule: Schedule | None = None
    routes: tuple[HttpRoute, ...] = ()
    written_defaults: tuple[str, ...] = ()
    fencing: Fencing | None = None

    @property
    def restart(self) -> RestartPolicy:
        """The restart policy, with what the mode changes about it: completed tasks of a job are
        never repeated, and failed ones of a scheduled job not without limit, unless the user said
        so (0)."""
        policy = self.task.restart
        if self.mode.is_job and policy.condition is RestartCondition.ANY:
            policy = replace(policy, condition=RestartCondition.ON_FAILURE)
        if self.schedule is not None and policy.max_attempts is None:
            policy = replace(policy, max_attempts=SCHEDULED_ATTEMPTS, window_ns=None)
        return policy


class NetworkSpec(Struct, frozen=True, kw_only=True):
    """A user's settings of a network.

    `subnet` is such as "10.1.2.0/24"; empty: the next free one of the cluster's pools. `gateway`
    is an address in it that no task gets; empty: the first one. Two networks may ask for the same
    subnet. Tasks that are on nothing but `is_internal` networks reach nothing outside them.
    `is_attachable` and `options` are only kept and shown.
    """

    name: str
    driver: str = "overlay"
    subnet: str = ""
    gateway: str = ""
    is_internal: bool = False
    is_attachable: bool = False
    is_encrypted: bool = False
    labels: Pairs = ()
    options: Pairs = ()


class StackSpec(Struct, frozen=True, kw_only=True):
    """A named set of services and networks, as one object. Readers of stack files prefix the names
    of its services and networks with the stack's name, as Swarm does; the cluster doesn't require
    it. Networks that services use and that aren't listed must exist.

    The services named in `replicas_kept` keep the number of replicas that they have; their specs'
    is for new ones. `dependencies` say which services wait for others, by the services' names.
    `preview_allow` lists what the previews of this stack may use outside themselves (see
    `skep.domain.spec.preview`). It takes effect once deployed, and is ignored in a preview."""

    name: str
    services: tuple[ServiceSpec, ...] = ()
    networks: tuple[NetworkSpec, ...] = ()
    replicas_kept: tuple[str, ...] = ()
    dependencies: tuple[Dependency, ...] = ()
    preview_allow: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()
    """Services that belong to the stack but are left out of this deploy, such as by a profile. A
    new service may share storage with them; that is not a rename."""
