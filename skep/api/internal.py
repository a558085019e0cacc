"""The parts of the API that only Skep itself may rely on; see docs/reference/stability.md.

A field is public if a user sets it, or if it reports a status or a result. It is internal if Skep
stores it to make a later decision. Internal parts are still served, but the .proto files mark them,
the API reference omits them, and they can change without an entry in the changelog.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping

from skep.api.descriptors import list_reachable
from skep.api.methods import SERVICES

INTERNAL: Mapping[str, str] = {
    # Protocols between daemons, including the calls with which a machine joins and leaves.
    "Endpoints": "*",
    "ExecutionWorkers": "*",
    "History": "*",
    "ImageNodes": "*",
    "Images": "*",
    "Managers": "*",
    "Netproxy": "*",
    "Workers": "*",
    "Identity": "Join CheckJoin BecomeManager Renew GetOwnNode Leave CheckLeave",
    "Users": "ReportAudit UseLoginLink",
    "Call": "caller",
    "PushInput": "read",
    # GetTable returns the CLI's output for humans.
    "Control": "GetTable RequestPolls",
    # The cluster, its nodes, networks and users.
    "Cluster": "block feature_level initial_routes epochs clock_jumps",
    "Node": (
        "ingress_address previous_machine machine_changed_at_ns is_changing_machine reboot "
        "unresponsive_until_ns discarded_position is_mass_lost"
    ),
    "DeviceInventory": "has_gpu_hook lists_paths",
    "Machine": "start_id boot_id",
    "NewerState": "position",
    "NodeOutage": "stale_task_ids",
    "Network": "vni is_renumbering",
    "User": "serials author",
    "NotificationChannel": "author",
    "Incident": "stage",
    # Services and tasks.
    "ServiceSpec": "written_defaults",
    "Service": (
        "resolved_digest resolved_at_ns claims started_revision handover "
        "done_revision queued_at_ns holds hold_ended_at_ns restored_memory_bytes scaled_revision "
        "writers stop_timeout started_at_ns needs_spreading"
    ),
    "AutoscaleStatus": "is_queue_idle",
    "BusyStops": "latest_tasks",
    "OneOff": "borrowed_targets restore_id watched_revision",
    "SleepStatus": "attempt",
    "Vip": "index",
    "Task": (
        "pinned_node_id uid steady_after_ns retains_volumes is_canceled ready_changed_at_ns "
        "address_lease ignores_budget leader_at_ns kill_delay_ns target_node_id is_reported "
        "is_paced stop_check owner_task_ids instance check_started_at_ns awaited_dependency"
    ),
    "TaskStatus": (
        "counter session_id start_bound_ns has_image_check written_file volumes is_exit_unobserved "
        "awaits_readiness open_ports stop_check is_unlisted"
    ),
    # Releases.
    "UpdateStatus": (
        "is_proven may_stop_first ignores_budget is_superseded retired_revisions failing_dependents"
    ),
    "CanaryStatus": "bucket_order resumed_at_ns",
    "CanaryAnalysis": (
        "step step_observed_ns incomplete_ns unobserved_ns expected_requests expected_successes "
        "assigned_errors share evidence rejections redirects dependents"
    ),
    "RevisionTally": "latencies by_bucket successes_by_bucket",
    "Revision": "predecessor predecessor_outcome principal spec_author listeners",
    "Stack": (
        "retired_revision last_deploy host_paths leaving down_revision removed_images "
        "failed_images unconverted"
    ),
    "StackUpdate": "keep_on_failure prune kept resumed_at_ns absent stop_grace_ns",
    "ServiceChange": "before is_restarted is_retained ignores_budget",
    "ReleaseWatch": "migrations suspect confirms_at_ns can_act",
    "StackRevision": (
        "predecessor is_checked principals undoes removed skipped is_from_docker_api "
        "file_versions unconverted updated_writers"
    ),
    "GitSource": (
        "owner_created_at_ns confirmed_commit poll_requested_at_ns release_outcome "
        "accepts_new_storage"
    ),
    # Storage and backups.
    "Volume": "is_expired is_from_preview shipments last_writer writers images lock is_moved",
    "AnonymousMount": "former_services",
    "RemovedVolume": "principal engine requested_at_ns spares_retained requires_empty copy",
    "Copy": (
        "id is_adopted starts handover directory live_directory is_live_empty decision evidence "
        "policy"
    ),
    "RetainedCopy": "remaining_ns",
    "StoragePool": "serial applied round new",
    "Backup": "copy_id image_snapshot_ids home_volume_id former_schedule",
    "BackupSeries": (
        "abandoned service_stack is_copy_succeeded applied_policy due_at_ns error_restriction "
        "garbage is_cleaning approved_keep"
    ),
    # Operations.
    "Operation": "priority claims restriction",
    "OperationWait": "is_preemptible",
    "BackupRun": (
        "blocked_at_ns store_id attempt_id interruptions hook_services has_stopped "
        "batch_started_at_ns successor_id awake_service absent_services"
    ),
    "Reboot": "services unsafe_at_ns",
    "Recovery": "node_count has_shared_storage is_time_chosen",
    "Restore": (
        "part_index dump_index is_swapped is_activated run_id load_command is_load_started "
        "unconfirmed is_load_checked"
    ),
    "RestorePart": "volume_id engine replaces is_emptied was_partial previous_restriction",
    "VolumeExport": "volume_id is_sent",
    "VolumeMove": "service_ids is_committed is_shipped_only",
}
"""The internal methods of each service, or "*" for all, and the internal fields of each message."""


def is_internal(owner: str, member: str = "") -> bool:
    """Return whether a service, message or enum is internal, or its `member` if one is given.

    A message or enum is internal if only internal methods and fields lead to it.
    """
    return _is_listed(owner, member) or not (owner in SERVICES or owner in _public_types())


def _is_listed(owner: str, member: str) -> bool:
    return not {"*", member}.isdisjoint(INTERNAL.get(owner, "").split())


@functools.cache
def _public_types() -> frozenset[str]:
    roots = (
        kind
        for service, methods in SERVICES.items()
        for name, method in methods.items()
        if not _is_listed(service, name)
        for kind in method[:2]
    )
    return frozenset(kind.__name__ for kind in list_reachable(roots, _is_listed))
