"""The table of service options.

To add an option:

- Add a row here and a field at the end of a struct in `skep.domain.spec.service`, then run `make
  api` to update the API description.
- Put cross-field validation in `skep.domain.checks.service`.
- Document the key in docs/reference/stack-file-keys.md and remove it from the rejected keys in
  `skep.stackfile.keys`.

Container-only options are in `skep.domain.options.container`, which also explains who may use an
option.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.options import confinement
from skep.domain.options.affinity import AFFINITY
from skep.domain.options.auto_update import AUTO_UPDATE
from skep.domain.options.autoscale import AUTOSCALE, AUTOSCALE_DEFAULTS
from skep.domain.options.backups import BACKUP, BACKUP_DEFAULTS
from skep.domain.options.budgets import BUDGET
from skep.domain.options.canary import CANARY
from skep.domain.options.container import CONTAINER
from skep.domain.options.containertypes import GENERIC_RESOURCES, NAME
from skep.domain.options.health import (
    HEALTH,
    READY,
    READY_DEFAULTS,
    SAFE_TO_STOP,
    SAFE_TO_STOP_DEFAULTS,
)
from skep.domain.options.hooks import HOOKS, STEPS
from skep.domain.options.items import CONFIGS, MOUNTS, NETWORKS, SECRETS
from skep.domain.options.members import LEADER_DEFAULTS, MEMBERS
from skep.domain.options.option import Option, iter_admin_only, within
from skep.domain.options.ports import EXPOSED, PORTS
from skep.domain.options.routes import ROUTES
from skep.domain.options.schedules import TRIGGERS
from skep.domain.options.servicetypes import (
    CONSTRAINTS,
    DRAIN_TIMEOUT,
    LOG_SIZE,
    MONITOR,
    ON_DISCONNECT,
    PLATFORMS,
    PREFERENCES,
)
from skep.domain.options.types import (
    BOOLEAN,
    COMMAND,
    DIRECTORY,
    ENVIRONMENT,
    PAIRS,
    RATIO,
    SIGNAL,
    TEXT,
    amount,
    choice,
    cpus,
    duration,
    limit,
    memory,
    number,
)
from skep.domain.spec.auto_update import AutoUpdateSpec
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.service import (
    EndpointMode,
    FailureAction,
    HealthCheck,
    RestartCondition,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
)

_RUN = (
    Option("image", TEXT, "image", "Image")
    .with_flag("image", "NAME", "container image (informational only with the 'process' engine)")
    .allow_deployers(),
    Option("command", COMMAND, "entrypoint", "Command")
    .with_flag("entrypoint", help="executable and arguments to run before the command")
    .allow_deployers(),
    Option("args", COMMAND, "command", "Args").allow_deployers(),
    Option("env", ENVIRONMENT, "environment", "Env")
    .with_flag(
        "env",
        "NAME=VALUE",
        "set an environment variable",
        "remove an environment variable",
        short="-e",
    )
    .allow_deployers(),
    Option("working_dir", DIRECTORY, "working_dir", "Dir")
    .with_flag("workdir", "DIR", "working directory of the tasks", short="-w")
    .allow_deployers(),
    Option("user", TEXT, "user", "User")
    .with_flag("user", "USER", "user to run the tasks as", short="-u")
    .allow_deployers(),
    Option("stop_signal", SIGNAL, "stop_signal", "StopSignal")
    .with_flag("stop-signal", help="signal used to stop a task")
    .allow_deployers(),
    Option("stop_grace_ns", duration(), "stop_grace_period", "StopGracePeriod")
    .with_flag("stop-grace-period", help="time to wait before killing a task that is stopping")
    .allow_deployers(unless=confinement.find_unsafe_stop_timeout),
    Option("drain_timeout_ns", DRAIN_TIMEOUT, "x-drain-timeout")
    .with_flag(
        "drain-timeout",
        help="time to wait for in-flight requests before stopping a task",
        default="the stop grace period",
    )
    .allow_deployers(unless=confinement.find_unsafe_stop_timeout),
    Option("pre_start", STEPS, "pre_start").allow_deployers(),
    Option("post_start", HOOKS, "post_start").allow_deployers(),
    Option("pre_stop", HOOKS, "pre_stop").allow_deployers(),
)
_RESTART = (
    Option("condition", choice(*RestartCondition), "condition", "Condition")
    .with_flag("restart-condition", help="condition under which stopped tasks are restarted")
    .allow_deployers(),
    Option("delay_ns", duration(), "delay", "Delay")
    .with_flag("restart-delay", help="delay before restarting a task")
    .allow_deployers(),
    Option("max_attempts", amount(0), "max_attempts", "MaxAttempts")
    .with_flag(
        "restart-max-attempts",
        help="maximum number of restarts before giving up (0 for unlimited)",
        default="unlimited",
    )
    .allow_deployers(),
    Option("window_ns", duration(zero_is_default=True), "window", "Window")
    .with_flag(
        "restart-window",
        help="window in which restart attempts are counted (0 to count all)",
        default="all",
    )
    .allow_deployers(),
)
_LIMITS = (
    Option("cpu_nano", cpus(), "cpus", "NanoCPUs")
    .with_flag("limit-cpu", help="maximum CPUs per task, such as 0.5", default="unlimited")
    .allow_deployers(),
    Option("memory_bytes", memory(), "memory", "MemoryBytes")
    .with_flag("limit-memory", help="maximum memory per task, such as 64M", default="unlimited")
    .allow_deployers(),
    Option("pids", limit(), "pids", "Pids")
    .with_flag("limit-pids", help="maximum number of processes per task", default="unlimited")
    .allow_deployers(),
)
_RESERVATIONS = (
    Option("cpu_nano", cpus(), "cpus", "NanoCPUs")
    .with_flag("reserve-cpu", help="CPUs to reserve for each task", default="none")
    .allow_deployers(),
    Option("memory_bytes", memory(), "memory", "MemoryBytes")
    .with_flag("reserve-memory", help="memory to reserve for each task", default="none")
    .allow_deployers(),
    Option("pids", limit(), "pids", "Pids").allow_deployers(),
)
_PLACEMENT = (
    Option("constraints", CONSTRAINTS, "constraints", "Constraints")
    .with_flag(
        "constraint",
        "EXPRESSION",
        "add a placement constraint, such as node.labels.disk==ssd",
        "remove a constraint, exactly as it was set",
    )
    .allow_deployers(),
    Option("preferences", PREFERENCES, "preferences", "Preferences")
    .with_flag(
        "placement-pref",
        "spread=node.labels.NAME",
        "spread tasks over the values of a node label",
        "remove a placement preference, exactly as it was set",
        "spread=node.labels.NAME",
    )
    .allow_deployers(),
    Option("max_replicas_per_node", amount(), "max_replicas_per_node", "MaxReplicas")
    .with_flag(
        "replicas-max-per-node",
        help="maximum number of tasks per node (0 for unlimited)",
        default="unlimited",
    )
    .allow_deployers(),
    Option("affinity", AFFINITY, "x-affinity").allow_deployers(),
)


def _policy(name: str, action: str, *actions: FailureAction) -> tuple[Option, ...]:
    """Return the options of an update or rollback policy.

    `action` describes the default failure action.
    """
    options = (
        Option("parallelism", number(0, REPLICAS_LIMIT), "parallelism", "Parallelism")
        .with_flag(
            "parallelism", help="maximum number of tasks replaced simultaneously (0 for all)"
        )
        .allow_deployers(),
        Option("delay_ns", duration(), "delay", "Delay")
        .with_flag("delay", help="delay after each replaced task")
        .allow_deployers(),
        Option("monitor_ns", MONITOR, "monitor", "Monitor")
        .with_flag("monitor", help="time to monitor a new task for failure")
        .allow_deployers(),
        Option("max_failure_ratio", RATIO, "max_failure_ratio", "MaxFailureRatio")
        .with_flag("max-failure-ratio", help="fraction of tasks that may fail, 0 to 1")
        .allow_deployers(),
        Option("failure_action", choice(*actions), "failure_action", "FailureAction")
        .with_flag(
            "failure-action", help="action when the failure ratio is exceeded", default=action
        )
        .allow_deployers(),
        Option("order", choice(*UpdateOrder), "order", "Order")
        .with_flag(
            "order",
            help="whether to stop the old task or start the new task first",
            default=(
                "start-first if the service has a health check and its tasks can overlap, "
                "otherwise stop-first"
            ),
        )
        .allow_deployers(),
        Option("healthy_deadline_ns", duration(10**6), "x-healthy-deadline")
        .with_flag("healthy-deadline", help="maximum time for a new task to become healthy")
        .allow_deployers(),
    )
    docker = f"{name.capitalize()}Config."
    return within(name, f"deploy.{name}_config.", docker, options, f"{name}-")


# Fields that apply only to containers.
CONTAINER_ONLY = (
    *("task.run.container.", "task.run.mounts", "task.run.configs", "task.run.secrets"),
)
# A spec with all defaults. Optional structs are present, so that their defaults are included.
DEFAULT_SPEC = ServiceSpec(
    name="",
    task=TaskSpec(
        run=RunSpec(
            health=HealthCheck(),
            ready=READY_DEFAULTS,
            leader=LEADER_DEFAULTS,
            safe_to_stop=SAFE_TO_STOP_DEFAULTS,
        )
    ),
    schedule=Schedule(cron=""),
    backup=BACKUP_DEFAULTS,
    autoscale=AUTOSCALE_DEFAULTS,
    auto_update=AutoUpdateSpec(),
)
# Fields that are set by Skep or outside this table.
_INTERNAL_OPTIONS = tuple(
    Option(field, TEXT).allow_deployers()
    for field in (
        *("name", "task.engine", "task.run.image_digest", "task.run.health.unset"),
        "task.run.image_platforms",
        *("written_defaults", "fencing"),
    )
)
SERVICE = (
    *within("task.run", "", "TaskTemplate.ContainerSpec.", _RUN),
    *within("task.run.health", "healthcheck.", "TaskTemplate.ContainerSpec.Healthcheck.", HEALTH),
    *within("task.run.ready", "x-ready.", "", READY),
    *within("task.run.safe_to_stop", "x-safe-to-stop.", "", SAFE_TO_STOP),
    Option("ports", PORTS, "ports", "EndpointSpec.Ports")
    .with_flag(
        "publish",
        "8080:80",
        "publish a port, as 8080:80 or published=8080,target=80,...",
        "remove a published port, given as 8080:80 or either number",
        "PORT",
        short="-p",
    )
    .allow_deployers(),
    Option("exposed", EXPOSED, "expose")
    .with_flag(
        "expose",
        "PORT",
        "expose a port to other services only, such as 80 or 53/udp",
        "remove an exposed port",
    )
    .allow_deployers(),
    Option("routes", ROUTES, "x-http")
    .with_flag(
        "http",
        "HOST",
        "route a host name through the ingress router; long form: "
        "host=HOST,tls=auto,port=80,path=/",
        "remove the route for a host name",
    )
    .allow_deployers(),
    Option("task.networks", NETWORKS, "networks", "TaskTemplate.Networks")
    .with_flag(
        "network",
        "NETWORK",
        "attach to a network; name=NETWORK,alias=NAME,... adds DNS aliases",
        "detach from a network",
    )
    .allow_deployers(),
    Option("task.run.log.max_bytes", LOG_SIZE, "logging.options.max-size").allow_deployers(),
    Option("task.run.log.max_files", number(1), "logging.options.max-file").allow_deployers(),
    *within("task.run.container", "", "TaskTemplate.ContainerSpec.", CONTAINER),
    Option(
        "task.run.container.generic_resources",
        GENERIC_RESOURCES,
        "deploy.resources.reservations.generic_resources",
        "TaskTemplate.Resources.Reservations.GenericResources",
    ).allow_deployers(),
    Option("task.run.container.log_driver", NAME, "logging.driver", "TaskTemplate.LogDriver.Name")
    .with_flag("log-driver", "DRIVER", "logging driver; set its options with --log-opt")
    .allow_deployers(unless=confinement.find_unsafe_log_driver),
    Option(
        "task.run.container.log_options", PAIRS, "logging.options", "TaskTemplate.LogDriver.Options"
    ).allow_deployers(unless=confinement.find_unsafe_log_option),
    Option("task.run.mounts", MOUNTS, "volumes", "TaskTemplate.ContainerSpec.Mounts")
    .with_flag(
        "mount",
        f"type={MOUNTS.options[0].type.metavar},source=...,target=...",
        "add a volume, bind or other mount (default type: volume)",
        "remove a mount by its target path",
        "TARGET",
    )
    .allow_deployers(unless=confinement.find_unsafe_mount),
    Option("task.run.configs", CONFIGS, "configs", "TaskTemplate.ContainerSpec.Configs")
    .with_flag(
        "config",
        "NAME",
        "mount a config as a file; long form: source=NAME,target=PATH,uid=,gid=,mode=0444",
        "remove a config",
    )
    .allow_deployers(),
    Option("task.run.secrets", SECRETS, "secrets", "TaskTemplate.ContainerSpec.Secrets")
    .with_flag(
        "secret",
        "NAME",
        "mount a secret in /run/secrets; takes the same options as a config",
        "remove a secret",
    )
    .allow_deployers(),
    Option("mode", choice(*ServiceMode), "deploy.mode")
    .with_flag(
        "mode", help="service mode: a fixed number of tasks or one per node; jobs run to completion"
    )
    .allow_deployers(),
    Option("replicas", number(0, REPLICAS_LIMIT), "deploy.replicas")
    .with_flag("replicas", help="number of tasks")
    .allow_deployers(),
    Option("labels", PAIRS, "deploy.labels", "Labels")
    .with_flag("label", "KEY=VALUE", "set a service label", "remove a service label", short="-l")
    .allow_deployers(unless=confinement.find_unsafe_router_label),
    Option("endpoint_mode", choice(*EndpointMode), "deploy.endpoint_mode", "EndpointSpec.Mode")
    .with_flag(
        "endpoint-mode",
        help="resolve the service name to a virtual IP (vip) or to task addresses (dnsrr)",
    )
    .allow_deployers(),
    *_policy(
        "update", "rollback if the order defaults to start-first, otherwise pause", *FailureAction
    ),
    *CANARY,
    # A failed rollback has nothing to roll back to.
    *_policy("rollback", "pause", FailureAction.PAUSE, FailureAction.CONTINUE),
    *within("task.restart", "deploy.restart_policy.", "TaskTemplate.RestartPolicy.", _RESTART),
    Option("task.restart.may_complete", BOOLEAN, "x-may-complete").allow_deployers(),
    *within("task.limits", "deploy.resources.limits.", "TaskTemplate.Resources.Limits.", _LIMITS),
    *within(
        "task.reservations",
        "deploy.resources.reservations.",
        "TaskTemplate.Resources.Reservations.",
        _RESERVATIONS,
    ),
    *within("task.placement", "deploy.placement.", "TaskTemplate.Placement.", _PLACEMENT),
    Option(
        "task.placement.platforms", PLATFORMS, "platform", "TaskTemplate.Placement.Platforms"
    ).allow_deployers(),
    Option("task.force_update", number(0), "", "TaskTemplate.ForceUpdate").allow_deployers(),
    Option("max_concurrent", amount(), "x-max-concurrent")
    .with_flag(
        "max-concurrent",
        help="maximum number of job tasks to run concurrently (0 for all)",
        default="all",
    )
    .allow_deployers(),
    Option("time_limit_ns", duration(10**9, zero_is_default=True), "x-time-limit")
    .with_flag(
        "time-limit", help="maximum duration of a job's run (0 for unlimited)", default="unlimited"
    )
    .allow_deployers(),
    *TRIGGERS,
    *within("disruption_budget", "x-disruption-budget.", "", BUDGET),
    *within("backup", "x-backup.", "", BACKUP),
    *within("auto_update", "x-auto-update.", "", AUTO_UPDATE),
    *within("autoscale", "x-autoscale.", "", AUTOSCALE, "autoscale-"),
    Option("task.stop_after_disconnect_ns", ON_DISCONNECT, "x-on-disconnect")
    .with_flag(
        "on-disconnect",
        help=(
            "what to do with a task when its node loses contact with the leader; stop-after "
            "ensures that at most one instance runs at a time"
        ),
        default="keep; stop-after=5m for a single replica that writes to shared storage",
    )
    .allow_deployers(),
    *MEMBERS,
    Option("task.scratch_volumes", BOOLEAN, "x-scratch-volumes")
    .with_flag(
        "scratch-volumes",
        help="delete anonymous volumes with each task, even with a single replica",
    )
    .allow_deployers(),
)


def iter_admin_only_settings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the path and description of each admin-only setting in a service spec."""
    yield from iter_admin_only(spec, (*SERVICE, *_INTERNAL_OPTIONS), DEFAULT_SPEC)
    if user := confinement.find_unsafe_process_user(spec.task):
        yield "task.run.user", user
