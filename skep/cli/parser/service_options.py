"""Flags of `service create` and `service update` that set fields of the service spec."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, RolloutOptions
from skep.cli.parser.options import Parser
from skep.domain.options.option import Option, Shape, value_at
from skep.domain.options.service import DEFAULT_SPEC, SERVICE
from skep.domain.spec.service import LogPolicy


class ServiceSpecOptions(ClusterOptions, RolloutOptions):
    """Options shared by `skep service create` and `skep service update`."""

    image: str | None
    entrypoint: str | None
    workdir: str | None
    user: str | None
    stop_signal: str | None
    stop_grace_period: str | None
    drain_timeout: str | None
    health_cmd: str | None
    health_http: str | None
    health_tcp: str | None
    health_interval: str | None
    health_timeout: str | None
    health_start_period: str | None
    health_start_interval: str | None
    health_retries: str | None
    ready_cmd: str | None
    ready_http: str | None
    ready_tcp: str | None
    ready_interval: str | None
    ready_timeout: str | None
    ready_start_period: str | None
    ready_start_interval: str | None
    ready_retries: str | None
    safe_to_stop_cmd: str | None
    safe_to_stop_http: str | None
    safe_to_stop_tcp: str | None
    safe_to_stop_interval: str | None
    safe_to_stop_timeout: str | None
    hostname: str | None
    init: bool | None
    read_only: bool | None
    tty: bool | None
    cap_add: list[str]
    cap_drop: list[str]
    memory_swap: str | None
    memory_swappiness: str | None
    oom_score_adj: str | None
    log_driver: str | None
    replicas: str | None
    endpoint_mode: str | None
    update_parallelism: str | None
    update_delay: str | None
    update_monitor: str | None
    update_max_failure_ratio: str | None
    update_failure_action: str | None
    update_order: str | None
    update_healthy_deadline: str | None
    update_strategy: str | None
    canary_promote: str | None
    canary_share: str | None
    canary_steps: str | None
    canary_test_host: str | None
    canary_keep_old: str | None
    canary_latency: str | None
    canary_warmup: str | None
    canary_min_requests: str | None
    canary_timeout: str | None
    canary_on_no_evidence: str | None
    rollback_parallelism: str | None
    rollback_delay: str | None
    rollback_monitor: str | None
    rollback_max_failure_ratio: str | None
    rollback_failure_action: str | None
    rollback_order: str | None
    rollback_healthy_deadline: str | None
    restart_condition: str | None
    restart_delay: str | None
    restart_max_attempts: str | None
    restart_window: str | None
    limit_cpu: str | None
    limit_memory: str | None
    limit_pids: str | None
    reserve_cpu: str | None
    reserve_memory: str | None
    replicas_max_per_node: str | None
    max_concurrent: str | None
    time_limit: str | None
    schedule: str | None
    schedule_timezone: str | None
    schedule_concurrency: str | None
    schedule_missed_fires: str | None
    schedule_history: str | None
    max_unavailable: str | None
    disruption_group: str | None
    autoscale_min: str | None
    autoscale_max: str | None
    autoscale_cpu: str | None
    autoscale_requests: str | None
    autoscale_queue_target: str | None
    autoscale_queue_cmd: str | None
    autoscale_queue_url: str | None
    autoscale_queue_field: str | None
    autoscale_queue_interval: str | None
    autoscale_queue_timeout: str | None
    autoscale_down_delay: str | None
    autoscale_warmup: str | None
    autoscale_idle_timeout: str | None
    autoscale_wake_timeout: str | None
    on_disconnect: str | None
    scratch_volumes: bool | None
    no_healthcheck: bool | None
    no_ready: bool | None
    no_safe_to_stop: bool | None
    no_autoscale: bool | None
    no_resolve_image: bool
    log_opt: list[str]
    command: list[str]


class ServiceCreateOptions(ServiceSpecOptions):
    """Options for `skep service create`."""

    timeout: float
    name: str
    engine: str | None
    env_file: list[str]
    env: list[str]
    publish: list[str]
    expose: list[str]
    http: list[str]
    network: list[str]
    container_label: list[str]
    dns: list[str]
    dns_search: list[str]
    dns_option: list[str]
    host: list[str]
    group: list[str]
    sysctl: list[str]
    ulimit: list[str]
    mount: list[str]
    config: list[str]
    secret: list[str]
    mode: str | None
    label: list[str]
    constraint: list[str]
    placement_pref: list[str]


class ServiceUpdateOptions(ServiceSpecOptions):
    """Options for `skep service update`."""

    ref: str
    env_add: list[str]
    env_rm: list[str]
    publish_add: list[str]
    publish_rm: list[str]
    expose_add: list[str]
    expose_rm: list[str]
    http_add: list[str]
    http_rm: list[str]
    network_add: list[str]
    network_rm: list[str]
    container_label_add: list[str]
    container_label_rm: list[str]
    dns_add: list[str]
    dns_rm: list[str]
    dns_search_add: list[str]
    dns_search_rm: list[str]
    dns_option_add: list[str]
    dns_option_rm: list[str]
    host_add: list[str]
    host_rm: list[str]
    group_add: list[str]
    group_rm: list[str]
    sysctl_add: list[str]
    sysctl_rm: list[str]
    ulimit_add: list[str]
    ulimit_rm: list[str]
    mount_add: list[str]
    mount_rm: list[str]
    config_add: list[str]
    config_rm: list[str]
    secret_add: list[str]
    secret_rm: list[str]
    label_add: list[str]
    label_rm: list[str]
    constraint_add: list[str]
    constraint_rm: list[str]
    placement_pref_add: list[str]
    placement_pref_rm: list[str]
    args: str | None
    force: bool | None
    rollback: bool


def add_to(command: Parser, *, is_new: bool) -> None:
    """Add the spec flags to a command.

    Defaults are shown only for `service create` (`is_new`), because `service update` keeps the
    current value of omitted flags.
    """
    for option in SERVICE:
        if option.flag is not None and (is_new or option.field != "mode"):
            _add(command, option, is_new=is_new)
    text = "disable health checks; a running task is considered healthy"
    command.add_argument("--no-healthcheck", action="store_true", default=None, help=text)
    text = "remove the readiness check; a healthy task is considered ready"
    command.add_argument("--no-ready", action="store_true", default=None, help=text)
    text = "remove the safe-to-stop check"
    command.add_argument("--no-safe-to-stop", action="store_true", default=None, help=text)
    text = "disable autoscaling, and keep the current number of tasks"
    command.add_argument("--no-autoscale", action="store_true", default=None, help=text)
    command.switch("--no-resolve-image", "do not query the registry to resolve the image digest")
    log = LogPolicy()
    default = f" (default: max-size={log.max_bytes >> 20}M, max-file={log.max_files})"
    text = "log retention option: max-size or max-file"
    command.values("--log-opt", "NAME=VALUE", text + (default if is_new else ""))


def _add(command: Parser, option: Option, *, is_new: bool) -> None:
    flag, value_type = option.flag, option.type
    assert flag is not None
    names, metavar = f"{flag.short} --{flag.name}", flag.metavar or value_type.metavar
    if flag.removal and not is_new:
        command.values(f"--{flag.name}-add", metavar, flag.help)
        removed = flag.removed or metavar.partition("=")[0]
        command.values(f"--{flag.name}-rm", removed, flag.removal)
    elif flag.removal or value_type.shape is Shape.LIST:
        command.values(names, metavar, flag.help)
    elif value_type.shape is Shape.TRUTH:
        # None means that the flag was omitted.
        command.add_argument(*names.split(), action="store_true", default=None, help=flag.help)
    else:
        default = flag.default or _default(option)
        default_help = f" (default: {default})" if default and is_new else ""
        command.value(names, metavar, flag.help + default_help)


def _default(option: Option) -> str:
    value = value_at(DEFAULT_SPEC, option.field)
    if value in (None, "", ()):
        return ""
    rendered = option.type.write(value)
    return f"{rendered:g}" if isinstance(rendered, float) else str(rendered)
