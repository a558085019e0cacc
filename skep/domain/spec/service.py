"""Specs of services and stacks. They hold desired state only, nothing observed or allocated.

Durations are integer nanoseconds. An unset optional field is absent, and zero is a valid value.
Defaults are Docker Swarm's unless a comment says otherwise.
"""

from __future__ import annotations

import enum
import functools
from typing import Annotated

from skep.domain.base import SECOND_NS, Pairs, Struct, replace
from skep.domain.confidential import Conceal, Confidential
from skep.domain.spec.auto_update import AutoUpdateSpec
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.backups import BackupSpec
from skep.domain.spec.canary import NO_CANARY, CanaryPolicy
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Dependency
from skep.domain.spec.storage import BACKUP_LABEL, FileReference, LocalPath, Mount

NAMESPACE = "default"
DEFAULT_STOP_SIGNAL = "SIGTERM"
# The default retry limit for tasks of a scheduled job, as in Kubernetes. A run with unlimited
# retries would block all later runs.
SCHEDULED_ATTEMPTS = 6
# Engines: processes that run directly on the node, or containers.
PROCESS = "process"
DOCKER = "docker"
ANY_PLATFORM = ("", "")
"""An entry of `RunSpec.image_platforms` that lets tasks run on every node."""
ENGINES = (PROCESS, DOCKER)
SERVICE_LABELS = Conceal(keys=(BACKUP_LABEL,))
"""Labels are public, except for the backup hooks, which are commands."""


class ServiceMode(enum.Enum):
    """The scheduling mode of a service: replicated or global, and long-running or a job."""

    REPLICATED = "replicated"
    GLOBAL = "global"
    REPLICATED_JOB = "replicated-job"
    GLOBAL_JOB = "global-job"

    @property
    def is_job(self) -> bool:
        """Whether tasks run to completion."""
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
    """The version of the PROXY protocol header that passes the client's address to tasks."""

    NONE = "none"
    V1 = "v1"
    V2 = "v2"


class EndpointMode(enum.Enum):
    """Whether a service's name resolves to a virtual IP or to the addresses of its tasks."""

    VIP = "vip"
    DNSRR = "dnsrr"


class Balance(enum.Enum):
    """The load-balancing algorithm of an ingress listener."""

    ROUND_ROBIN = "round_robin"
    LEAST_CONNECTIONS = "least_connections"


class PortMode(enum.Enum):
    """Whether a published port listens on every node or only on nodes that run a task."""

    INGRESS = "ingress"
    HOST = "host"


class UpdateOrder(enum.Enum):
    """The update order: whether the old task stops before or after its replacement starts."""

    STOP_FIRST = "stop_first"
    START_FIRST = "start_first"


class FailureAction(enum.Enum):
    """The action to take when an update exceeds its failure threshold."""

    PAUSE = "pause"
    CONTINUE = "continue"
    ROLLBACK = "rollback"


class Fencing(enum.Enum):
    """The origin of a service's fencing setting; see `skep.domain.fencing`."""

    KEEP = "keep"
    """The user opted out with `x-on-disconnect: keep`."""
    DEFAULT = "default"
    """Managers applied the default `TaskSpec.stop_after_disconnect_ns`."""


class RestartCondition(enum.Enum):
    """The condition for restarting a task that has exited."""

    NONE = "none"
    ON_FAILURE = "on_failure"
    ANY = "any"


WILDCARDS = ("0.0.0.0", "::")
"""The host addresses that stand for all IPv4 addresses, and for all IPv6 addresses."""


class Port(Struct, frozen=True, kw_only=True):
    """A published port."""

    target: int
    published: int | None = None
    """If absent, the allocator assigns a port."""
    protocol: Protocol = Protocol.TCP
    balance: Balance = Balance.ROUND_ROBIN
    name: str = ""
    mode: PortMode = PortMode.INGRESS
    """In ingress mode, every node listens and forwards to a healthy task on any node. In host mode,
    only nodes that run a task listen, and they forward to their local task.
    """
    proxy_protocol: ProxyProtocol = ProxyProtocol.NONE
    """Start each connection to a task with a header that identifies the client."""
    accepts_proxy_protocol: bool = False
    """Clients are load balancers that send a PROXY protocol header."""
    host_ip: str = ""
    """If set, only nodes that have this address listen, and only on this address. "0.0.0.0"
    stands for all IPv4 addresses, and "::" for all IPv6 addresses.
    """
    app_protocol: str = ""
    """The application protocol, such as "http". Informational only."""

    @property
    def single_ip(self) -> str:
        """The `host_ip`, or "" if it is a wildcard."""
        return "" if self.host_ip in WILDCARDS else self.host_ip


class ExposedPort(Struct, frozen=True, kw_only=True):
    """An unpublished port on which a service's tasks listen for other services.

    The relay data plane serves a service's virtual IP only on published and exposed ports. The
    kernel data plane serves it on all ports.
    """

    target: int
    protocol: Protocol = Protocol.TCP


class RouteTls(enum.Enum):
    """The TLS mode of an HTTP route.

    NONE is plain HTTP. AUTO is HTTPS with an automatically issued certificate and a redirect from
    HTTP.
    """

    NONE = "none"
    AUTO = "auto"


class HttpRoute(Struct, frozen=True, kw_only=True):
    """An ingress rule that routes HTTP requests to a service."""

    host: str
    path: str = ""
    """A path prefix that requests must match."""
    port: int | None = None
    """The task port. Defaults to the service's only published or exposed port, or else 80."""
    tls: RouteTls = RouteTls.NONE


class NetworkUse(Struct, frozen=True, kw_only=True):
    """A network that a service's tasks attach to, with DNS aliases and driver options."""

    network: str
    aliases: tuple[str, ...] = ()
    driver_options: Pairs = ()
    address: str = ""
    """A fixed virtual IP for the service, in the network's subnet."""


INHERITED_TIMINGS = ("interval_ns", "timeout_ns", "start_interval_ns", "retries")
"""The possible values of `HealthCheck.unset`. As in Docker, a start period of 0 is always unset."""
TEST_KINDS = ("NONE", "CMD", "CMD-SHELL", "HTTP", "TCP")


class HealthCheck(Struct, frozen=True, kw_only=True):
    """The health check of a service's tasks.

    A task is STARTING until the first check succeeds. The first check runs soon after the task
    starts, regardless of the interval.
    """

    test: Annotated[tuple[str, ...], Conceal(keywords=TEST_KINDS)] = ()
    """("CMD", executable, arguments...) or ("CMD-SHELL", command). ("NONE",) disables the check,
    and an empty test uses the image's. ("HTTP", URL) and ("TCP", port) are built-in probes.
    """
    interval_ns: int = 30 * SECOND_NS
    timeout_ns: int = 30 * SECOND_NS
    retries: int = 3
    """Number of consecutive failures after which the task is unhealthy."""
    start_period_ns: int = 0
    """Failures during this initial period are not counted."""
    start_interval_ns: int = 5 * SECOND_NS
    unset: tuple[str, ...] = ()
    """The timings that were omitted. A check without a test takes them from the image. They are
    also omitted in Docker API responses, because Ansible would treat a default as a change.
    """

    @property
    def has_test(self) -> bool:
        """Whether the spec defines a test. Managers do not know whether the image has one."""
        return self.test[:1] not in ((), ("NONE",))

    @property
    def is_builtin(self) -> bool:
        """Whether the test is a built-in probe. See `skep.domain.spec.probes`."""
        return self.test[:1] in (("HTTP",), ("TCP",))

    @property
    def start_bound_ns(self) -> int:
        """The extra time that a task may need to become healthy: the start period plus one
        check.
        """
        return 0 if self.test == ("NONE",) else self.start_period_ns + self.timeout_ns


class Resources(Struct, frozen=True, kw_only=True):
    """Resource amounts, with CPU in billionths of a core. An absent amount is unlimited."""

    cpu_nano: int | None = None
    memory_bytes: int | None = None
    pids: int | None = None


class RestartPolicy(Struct, frozen=True, kw_only=True):
    """The policy for restarting tasks that have exited."""

    condition: RestartCondition = RestartCondition.ANY
    delay_ns: int = 5 * SECOND_NS
    max_attempts: int | None = None
    window_ns: int | None = None
    may_complete: bool = False
    """A task that exits with 0 by itself during its release is not restarted. Stack files set this
    for a service that could be a one-shot service; see `ServiceSpec.may_complete`.
    """


class Platform(Struct, frozen=True, kw_only=True):
    """An operating system and architecture, such as linux on amd64. An empty part matches any."""

    os: str = ""
    arch: str = ""


class AffinityNode(enum.Enum):
    """Whether an affinity rule asks for the nodes of another service, or for other nodes."""

    SAME = "same"
    DIFFERENT = "different"


class AffinityRule(Struct, frozen=True, kw_only=True):
    """A rule that places a service's tasks relative to those of a service in the same stack."""

    service: str
    """The full name of the other service."""
    node: AffinityNode
    is_required: bool = True
    """If false, the rule only ranks the nodes for new tasks."""

    @property
    def is_same(self) -> bool:
        """Whether the rule is for the same node."""
        return self.node is AffinityNode.SAME


class Placement(Struct, frozen=True, kw_only=True):
    """Placement constraints and preferences for a service's tasks."""

    constraints: tuple[str, ...] = ()
    """Expressions such as "node.labels.disk == ssd". All of them must hold."""
    preferences: tuple[str, ...] = ()
    """Labels such as "node.labels.zone", in order of priority. Tasks are spread evenly over their
    values.
    """
    max_replicas_per_node: int | None = None
    """Unlimited if absent."""
    platforms: tuple[Platform, ...] = ()
    """If set, a node must match one of these."""
    affinity: tuple[AffinityRule, ...] = ()
    """The rules of the service's latest spec apply to its tasks of every revision."""


class UpdatePolicy(Struct, frozen=True, kw_only=True):
    """The policy for a rolling update or rollback.

    A slot fails if its new task exits before the end of the monitoring period or misses the healthy
    deadline.
    """

    parallelism: int = 1
    """Number of slots that are updated simultaneously, or 0 for all."""
    delay_ns: int = 0
    """Delay after each slot is updated."""
    monitor_ns: int = 5 * SECOND_NS
    """How long a new task is monitored after it becomes healthy."""
    max_failure_ratio: float = 0.0
    """The fraction of slots that may fail before `failure_action` is taken."""
    failure_action: FailureAction | None = None
    """If absent, managers choose when the update starts."""
    order: UpdateOrder | None = None
    """If absent, managers choose when the update starts."""
    # Swarm has no such limit, and waits forever for a task that never starts.
    healthy_deadline_ns: int = 300 * SECOND_NS
    """Time within which a new task must become healthy. The health check's start period and the
    time to stop the old task are added to it.
    """


class DisruptionBudget(Struct, frozen=True, kw_only=True):
    """The limit on voluntary disruptions of a service's tasks."""

    max_unavailable: int = 1
    """No available task is stopped if more than this many slots would then be unavailable."""
    group: str = ""
    """If set, the budget is shared by all services in the stack that have the same group."""


class LogPolicy(Struct, frozen=True, kw_only=True):
    """Log retention limits for each task on its node."""

    max_bytes: int = 10 * 1024 * 1024
    max_files: int = 2


class RunSpec(Struct, frozen=True, kw_only=True):
    """A task's runtime configuration: its image, command and environment.

    The command, arguments, environment values and health test may contain templates such as
    `{{.Task.Address}}`.
    """

    image: str = ""
    """Informational only with the "process" engine."""
    command: Confidential[tuple[str, ...]] = ()
    """The start of the argument vector. In a container, it defaults to the image's entrypoint."""
    args: Confidential[tuple[str, ...]] = ()
    """The rest of the argument vector. In a container, it defaults to the image's command."""
    env: Confidential[Pairs] = ()
    working_dir: str = ""
    user: str = ""
    stop_signal: str = ""
    """Defaults to the image's stop signal, or else to `DEFAULT_STOP_SIGNAL`."""
    stop_grace_ns: int = 10 * SECOND_NS
    """Time between the stop signal and killing the task."""
    health: HealthCheck | None = None
    log: LogPolicy = LogPolicy()
    image_digest: str = ""
    """The digest ("sha256:...") that managers resolved `image` to at deploy time, if they could."""
    image_platforms: Pairs = ()
    """The Linux platforms of the image, such as "amd64" or "arm/v7", each with the digest of its
    manifest. Empty where managers could not determine them. An empty platform matches any node.
    """
    mounts: tuple[Mount, ...] = ()
    configs: tuple[FileReference, ...] = ()
    secrets: tuple[FileReference, ...] = ()
    container: ContainerSpec = ContainerSpec()
    drain_timeout_ns: int | None = None
    """How long the node waits for in-flight requests before it stops the task. Defaults to the stop
    grace period.
    """
    pre_start: tuple[Hook, ...] = ()
    post_start: tuple[Hook, ...] = ()
    pre_stop: tuple[Hook, ...] = ()
    """Hooks that run after draining and before the stop signal. They may take as long as the stop
    grace period.
    """
    ready: HealthCheck | None = None
    """The readiness check. While it fails, the task receives no traffic and counts as unavailable,
    but is not restarted.
    """
    leader: HealthCheck | None = None
    """A check that succeeds only in the member that leads the service."""
    safe_to_stop: HealthCheck | None = None
    """A check that must pass just before each voluntary stop. Only its test, interval and timeout
    apply, and changing it does not replace tasks.
    """

    @property
    def image_architectures(self) -> tuple[str, ...]:
        """The architectures of the image, such as "arm64", or () if it may run on any node.

        Tasks run only on matching nodes, unless `Placement.platforms` is set.
        """
        return architectures_of(self.image_platforms)

    @property
    def ready_check(self) -> HealthCheck | None:
        """The readiness check, or None if it is absent or disabled."""
        return self.ready if self.ready is not None and self.ready.has_test else None

    @property
    def startup_checks(self) -> tuple[HealthCheck, ...]:
        """The health and readiness checks in the spec, which a task must pass to be RUNNING."""
        return tuple(check for check in (self.health, self.ready_check) if check is not None)

    @property
    def has_startup_test(self) -> bool:
        """Whether the spec defines a health or readiness test. The image's test is not known."""
        return any(check.has_test for check in self.startup_checks)

    @property
    def start_bound_ns(self) -> int:
        """The extra time that a task may need to become healthy and ready."""
        return max((check.start_bound_ns for check in self.startup_checks), default=0)

    @property
    def drain_ns(self) -> int:
        """How long to wait for in-flight requests."""
        return self.stop_grace_ns if self.drain_timeout_ns is None else self.drain_timeout_ns

    @property
    def stop_ns(self) -> int:
        """The maximum time from the start of draining until the task is killed."""
        return self.drain_ns + self.stop_grace_ns * (2 if self.pre_stop else 1)


class TaskSpec(Struct, frozen=True, kw_only=True):
    """The definition of a service's tasks."""

    run: RunSpec
    engine: str = PROCESS
    limits: Resources = Resources()
    reservations: Resources = Resources()
    restart: RestartPolicy = RestartPolicy()
    placement: Placement = Placement()
    force_update: int = 0
    networks: tuple[NetworkUse, ...] = ()
    stop_after_disconnect_ns: int | None = None
    """For services that must never run twice. A worker stops the task after this long without
    contact with a leader, and managers start no replacement before then. If absent, the task keeps
    running and is replaced as soon as its node is lost.
    """
    scratch_volumes: bool = False
    """Delete anonymous volumes with each task even if the service has a single replica."""

    @property
    def is_exclusive(self) -> bool:
        """Whether a slot must never have two tasks running at the same time."""
        return self.stop_after_disconnect_ns is not None


class ServiceSpec(Struct, frozen=True, kw_only=True, cache_hash=True):
    """The desired state of a service."""

    name: str
    task: TaskSpec
    labels: Annotated[Pairs, SERVICE_LABELS] = ()
    mode: ServiceMode = ServiceMode.REPLICATED
    replicas: int = 1
    """Number of tasks in the replicated modes. For a job, the number that must complete."""
    ports: tuple[Port, ...] = ()
    update: UpdatePolicy = UpdatePolicy()
    """How tasks are replaced when the spec changes."""
    rollback: UpdatePolicy = UpdatePolicy()
    """How tasks are replaced during a rollback."""
    endpoint_mode: EndpointMode = EndpointMode.VIP
    exposed: tuple[ExposedPort, ...] = ()
    max_concurrent: int | None = None
    """For a job, the maximum number of tasks that run at once. Unlimited if absent."""
    schedule: Schedule | None = None
    """When a job runs. If absent, each new spec starts a run."""
    routes: tuple[HttpRoute, ...] = ()
    """Requests that the ingress router forwards to the service, in addition to those in its Traefik
    labels.
    """
    written_defaults: tuple[str, ...] = ()
    """Docker field paths that a Docker API client explicitly set to their default values. Responses
    include these fields.
    """
    fencing: Fencing | None = None
    time_limit_ns: int | None = None
    """The maximum duration of a job's run, including retries. For another service, it applies to
    each pre-start step. Unlimited if absent.
    """
    has_members: bool = False
    """Whether the replicas are members of a cluster, each with a separate identity and data."""
    disruption_budget: DisruptionBudget | None = None
    """If absent, `skep.domain.members.budget_of` chooses the default."""
    backup: BackupSpec | None = None
    autoscale: AutoscaleSpec | None = None
    """If set, the leader adjusts `replicas`, and deploys and rollbacks preserve it."""
    canary: CanaryPolicy = NO_CANARY
    """The update strategy, and the settings of canary and blue-green releases."""
    auto_update: AutoUpdateSpec | None = None
    """If set, the leader releases the new images of the service's tag on a schedule."""

    @property
    def can_sleep(self) -> bool:
        """Whether the service scales to zero while it is idle."""
        return self.autoscale is not None and self.autoscale.min_replicas == 0

    @property
    def runs_on_deploy(self) -> bool:
        """Whether this is a job that runs whenever it is created or gets a new spec."""
        return self.mode.is_job and self.schedule is None

    @property
    def is_scheduled(self) -> bool:
        """Whether this is a job that runs at the times of a cron expression."""
        return self.schedule is not None and bool(self.schedule.cron)

    @property
    def restart(self) -> RestartPolicy:
        """The restart policy, adjusted for the service's mode.

        Completed job tasks are never restarted. Failed tasks of a scheduled job have a retry limit,
        unless the user explicitly set it to 0.
        """
        policy = self.task.restart
        if self.mode.is_job and policy.condition is RestartCondition.ANY:
            policy = replace(policy, condition=RestartCondition.ON_FAILURE)
        if self.schedule is not None and policy.max_attempts is None:
            policy = replace(policy, max_attempts=SCHEDULED_ATTEMPTS, window_ns=None)
        return policy

    @property
    def queue_source(self) -> tuple[tuple[str, ...], str, str] | None:
        """The command, URL and JSON field of the autoscaler's queue, or None if there is none."""
        queue = None if self.autoscale is None else self.autoscale.queue
        return None if queue is None else (queue.command, queue.url, queue.field)

    @property
    def is_continuous(self) -> bool:
        """Whether the service keeps creating tasks, unlike a job without a schedule."""
        return not self.mode.is_job or self.is_scheduled

    @property
    def may_complete(self) -> bool:
        """Whether a task that exits with 0 by itself during its release counts as done.

        This never applies to a service that is evidently a server, because it has ports, routes or
        a health check.
        """
        policy, health = self.task.restart, self.task.run.health
        return (
            policy.may_complete
            and policy.condition is RestartCondition.ANY
            and not (self.mode.is_job or self.ports or self.exposed or self.routes)
            and self.autoscale is None
            and (health is None or health.test == ("NONE",))
            and self.task.run.ready is None
        )


@functools.lru_cache(maxsize=1024)
def architectures_of(platforms: Pairs) -> tuple[str, ...]:
    """Return the architectures of an image's platforms, or () if it may run on any node."""
    names = sorted({platform.partition("/")[0] for platform, _ in platforms})
    return () if "" in names else tuple(names)


def with_digest_of(spec: ServiceSpec, source: RunSpec) -> ServiceSpec:
    """Return a spec with what managers have resolved about the image of `source`."""
    run = replace(
        spec.task.run,
        image_digest=source.image_digest,
        image_platforms=source.image_platforms,
    )
    return replace(spec, task=replace(spec.task, run=run))


class NetworkSpec(Struct, frozen=True, kw_only=True):
    """The user-defined settings of a network."""

    name: str
    driver: str = "overlay"
    subnet: str = ""
    """A subnet such as "10.1.2.0/24". Defaults to the next free subnet in the cluster's pools. Two
    networks may use the same subnet.
    """
    gateway: str = ""
    """An address in the subnet that is not assigned to any task. Defaults to the first address."""
    is_internal: bool = False
    """Tasks that are attached only to internal networks cannot reach anything outside them."""
    is_attachable: bool = False
    """Stored and displayed, but has no effect."""
    is_encrypted: bool = False
    labels: Pairs = ()
    options: Pairs = ()
    """Stored and displayed, but have no effect."""


DEFAULT_WATCH_NS = 600 * SECOND_NS
MAX_WATCH_NS = 86_400 * SECOND_NS


class StackSpec(Struct, frozen=True, kw_only=True):
    """A named set of services and networks.

    Stack file loaders prefix service and network names with the stack's name, as Swarm does, but
    the cluster does not require it.
    """

    name: str
    services: tuple[ServiceSpec, ...] = ()
    networks: tuple[NetworkSpec, ...] = ()
    """Any other networks that the services use must already exist."""
    preserve_replicas: tuple[str, ...] = ()
    """Services that keep their current number of replicas. The number in their spec applies only
    when they are created.
    """
    dependencies: tuple[Dependency, ...] = ()
    """The startup dependencies between services."""
    preview_allow: tuple[str, ...] = ()
    """The external resources that previews of this stack may use (see `skep.domain.spec.preview`).
    The setting takes effect once the stack is deployed, and is ignored in a preview.
    """
    omitted: tuple[str, ...] = ()
    """Services that belong to the stack but are excluded from this deploy, for example by a
    profile. A new service that shares storage with one of them is not treated as a rename.
    """
    created_paths: tuple[str, ...] = ()
    """Bind mount sources to create as directories if no node has them, as Compose does for the
    short syntax. Applies only to a deploy by an admin, and is not stored.
    """
    external_volumes: tuple[str, ...] = ()
    """The mounted volumes that must already exist, and that are not deleted with the stack. Only
    these volumes may belong to other stacks.
    """
    watch_ns: int | None = None
    """How long a release is watched for crash loops after its rollout. Defaults to
    `DEFAULT_WATCH_NS`, and 0 disables the watch.
    """
    local_paths: tuple[LocalPath, ...] = ()
    """The paths in the project directory that the services mount. Only requests have them."""
    implied: tuple[str, ...] = ()
    """The services that a partial deploy includes only because others depend on them. A request
    for the latest images does not apply to them. Only requests have them.
    """
