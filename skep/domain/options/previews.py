"""Classifies every stack field by whether it can affect anything outside a preview.

A new field must be added to exactly one of the three sets, or
tests/unit/manager/workloads/authorization/test_preview_options.py fails. If it can affect anything
outside the stack, also add it to the table in docs/guides/previews.md. A path such as
"ports.published" refers to a field of each list item. A path that ends in ".*" covers all fields
below it, including future fields.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.options.option import iter_non_default
from skep.domain.options.service import DEFAULT_SPEC, SERVICE, iter_admin_only_settings
from skep.domain.spec.service import ServiceSpec


def _paths(prefix: str, names: str) -> frozenset[str]:
    return frozenset(f"{prefix}{name}" for name in names.split())


_RUN, _CONTAINER = "services.task.run.", "services.task.run.container."
_HOOKS = ("pre_start", "post_start", "pre_stop")

CONTAINED = frozenset[str]().union(
    _paths("", "preserve_replicas created_paths dependencies.* omitted watch_ns local_paths.*"),
    _paths("", "external_volumes implied"),
    _paths("networks.", "driver is_internal is_attachable is_encrypted options"),
    _paths("configs.", "data labels is_template"),
    _paths("secrets.", "data is_template"),
    _paths(
        "services.",
        """mode replicas update.* rollback.* endpoint_mode exposed.* max_concurrent
        time_limit_ns written_defaults fencing routes.path routes.port routes.tls has_members
        disruption_budget.* backup.* autoscale.* auto_update.*""",
    ),
    _paths(
        "services.canary.",
        """strategy promote share steps.* keep_old_ns judges_latency warmup_ns min_requests
        timeout_ns on_no_evidence""",
    ),
    _paths(
        "services.ports.",
        "target protocol balance name mode proxy_protocol accepts_proxy_protocol host_ip "
        "app_protocol",
    ),
    _paths(
        "services.task.",
        """limits.* restart.* placement.* force_update stop_after_disconnect_ns
        scratch_volumes networks.driver_options""",
    ),
    _paths(
        _RUN,
        """image image_digest image_platforms command args env working_dir
         user stop_signal stop_grace_ns
        drain_timeout_ns health.* ready.* leader.* safe_to_stop.* log.*""",
    ),
    _paths(
        f"{_RUN}mounts.",
        """target is_movable propagation creates_host_path is_no_copy subpath labels size_bytes
        mode image_subpath project.path project.root project.is_file project.is_implied""",
    ),
    *(_paths(f"{_RUN}{files}.", "target uid gid mode") for files in ("configs", "secrets")),
    _paths(_RUN, "configs.is_mounted secrets.is_mounted"),
    *(
        _paths(f"{_RUN}{hook}.", "command user working_dir env image is_per_replica")
        for hook in _HOOKS
    ),
    _paths(
        _CONTAINER,
        """domainname mac_address dns dns_search dns_options extra_hosts init is_read_only is_tty
        is_stdin_open cap_add cap_drop group_add security_opt sysctls ulimits.* shm_bytes
        memory_swap_bytes memory_swappiness oom_score_adj cpu_shares cpu_period cpu_quota cpuset
        block_weight block_limits.* cgroupns_mode ipc pid isolation pull_policy log_driver
        pull_refresh_ns
        log_options""",
    ),
)
"""Fields that affect only the preview. Values that are reserved for admins, such as `ipc: host`,
still need an allowance."""

CHECKED = frozenset[str]().union(
    _paths("", "name preview_allow configs.name secrets.name secrets.labels"),
    _paths("networks.", "name subnet gateway labels"),
    _paths("services.", "name labels ports.published routes.host canary.test_host schedule.*"),
    _paths("services.task.", "engine reservations.* networks.network networks.aliases"),
    _paths("services.task.", "networks.address"),
    _paths(f"{_RUN}mounts.", "kind source is_read_only driver driver_options"),
    _paths(f"{_RUN}mounts.project.", "content.* tracked_content.* rewrites is_unseeded"),
    _paths(_RUN, "configs.name configs.id secrets.name secrets.id"),
    _paths(_CONTAINER, "hostname labels network_mode"),
)
"""Fields with a dedicated rule in `skep.manager.workloads.authorization.core.previews`."""

OPT_IN = frozenset[str]().union(
    _paths(_RUN, " ".join(f"{hook}.is_privileged" for hook in _HOOKS)),
    _paths(
        _CONTAINER,
        """annotations is_privileged devices.* device_requests.* device_cgroup_rules
        is_oom_kill_disabled cpu_realtime_period cpu_realtime_runtime cgroup_parent uts
        userns_mode runtime storage_options generic_resources.*""",
    ),
)
"""Fields that need the allowance "option:KEY" for any value except the default."""

# These fields have dedicated preview rules, which also cover their admin-only values.
_WITH_OWN_ALLOWANCES = ("labels", "task.run.mounts", "task.run.user", "task.run.container.network_")
_OPT_IN_OPTIONS = tuple(
    option
    for option in SERVICE
    if not OPT_IN.isdisjoint((f"services.{option.field}", f"services.{option.field}.*"))
)


def find_restricted_options(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the key and a description of each option that requires the allowance "option:KEY"."""
    for option, _ in iter_non_default(spec, _OPT_IN_OPTIONS, DEFAULT_SPEC):
        yield option.key, f"the option {option.key!r}"
    for path, description in iter_admin_only_settings(spec):
        if path.endswith(".is_privileged"):
            yield "privileged", "the option 'privileged'"
        elif not path.startswith(_WITH_OWN_ALLOWANCES):
            yield _find_key(path), description


def _find_key(path: str) -> str:
    """Map a field path such as "task.run.x.cap_add[0]" to its option's stack file key."""
    for option in SERVICE:
        if f"{path}.".startswith((f"{option.field}.", f"{option.field}[")):
            return option.key or option.field
    return path
