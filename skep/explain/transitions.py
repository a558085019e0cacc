"""Describes how an object changed between two versions, as a list of phrases.

If there is no old version, the phrases describe the object's current state.
"""

from __future__ import annotations

from skep.domain.base import Pairs, replace
from skep.domain.rows.nodes import Node, NodeDescription, NodeState
from skep.domain.rows.objects import Network, Service, Task, TaskRole, TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.stacks import ReleaseWatch, Stack
from skep.domain.rows.states import FAILURES, STARTING, DesiredState, TaskState
from skep.domain.rows.updates import StackUpdate, UpdateState, UpdateStatus
from skep.domain.spec.service import ServiceSpec, TaskSpec
from skep.domain.tasktext import Text
from skep.explain import autoscale, canary
from skep.explain.conditions import describe_status, omits_exit_code
from skep.explain.instances import describe_wait, is_incomplete, list_awaited
from skep.explain.memory import killed_text
from skep.explain.sleep import describe_sleep_change
from skep.explain.stacks import failure
from skep.explain.text import pluralize

_UPDATE_MESSAGES = {
    UpdateState.UPDATING: "update to revision {} started",
    UpdateState.PAUSED: "update to revision {} paused",
    UpdateState.COMPLETED: "update to revision {} completed",
    UpdateState.ROLLBACK_STARTED: "rollback from revision {} started",
    UpdateState.ROLLBACK_PAUSED: "rollback from revision {} paused",
    UpdateState.ROLLBACK_COMPLETED: "rollback from revision {} completed",
}

_EXTRA_TASK_MESSAGES = {
    TaskRole.TRIAL: "created to test the target of a volume move",
    TaskRole.PROVISIONAL: "created to move its slot to another node",
}
_DESIRED_STATE_MESSAGES = {
    DesiredState.READY: "waiting to start",
    DesiredState.RUNNING: "start requested",
    DesiredState.SHUTDOWN: "stop requested",
    DesiredState.REMOVE: "removal requested",
}


_BAD_UPDATES = (UpdateState.PAUSED, UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED)


def has_new_failure(old: object, new: object) -> bool:
    """Return whether an object has a new failure compared with its old version."""
    return bool(_failures(new) - _failures(old))


def _failures(row: object) -> set[str]:
    conditions = {}
    match row:
        case Task(status=status):
            conditions = {
                "failed": status.state in FAILURES,
                "unhealthy": not status.is_healthy,
                "not ready": status.state is TaskState.RUNNING and status.is_unready,
                "killed": status.memory_killed_at_ns != 0,
                "lost": row.lost_at_ns is not None,
            }
        case Node():
            conditions = {"down": row.state is NodeState.DOWN}
        case Service(update=UpdateStatus(state=state)) | Stack(update=StackUpdate(state=state)):
            conditions = {state.value: state in _BAD_UPDATES}
    return {name for name, is_set in conditions.items() if is_set}


def describe_task(old: Task | None, new: Task) -> list[str]:
    """Describe changes to a task's state, health and desired state."""
    phrases = []
    status = new.status
    if old is None or old.status.state is not status.state:
        before = "" if old is None else f"{old.status.state.value} -> "
        phrases.append(_with_reason(f"{before}{status.state.value}", _reason(new)))
    elif old.status.error != status.error and status.error:
        phrases.append(_with_reason(status.state.value, status.error))
    if old is not None and old.status.is_healthy != status.is_healthy:
        phrases.append("healthy again" if status.is_healthy else "unhealthy")
    if old is not None and not new.is_terminal:
        phrases += _describe_checks(old.status, status)
        phrases += _describe_instance(old, new)
    kills = status.memory_kills - (0 if old is None else old.status.memory_kills)
    if kills > 0:
        phrases.append(killed_text(kills))
    if old is not None and (old.lost_at_ns is None) != (new.lost_at_ns is None):
        phrases.append("node reconnected" if new.lost_at_ns is None else "node lost")
    if old is None and new.is_extra:
        phrases.append(_EXTRA_TASK_MESSAGES[new.role])
    old_desired_state = DesiredState.RUNNING if old is None else old.desired_state
    if new.desired_state is not old_desired_state and not new.is_terminal:
        phrases.append(_with_reason(_DESIRED_STATE_MESSAGES[new.desired_state], new.stop_cause))
    return phrases


def _describe_checks(old: TaskStatus, new: TaskStatus) -> list[str]:
    """Describe changes to the results of a task's readiness and leader checks."""
    phrases = []
    if new.is_unready and not old.is_unready:
        is_explained = new.reason is TaskReason.NOT_READY
        phrases.append(str(describe_status(new)) if is_explained else "not ready")
    elif new.is_available and old.is_unready and old.state is TaskState.RUNNING:
        phrases.append("ready again")
    if old.is_health_unknown != new.is_health_unknown:
        phrases.append("health unknown" if new.is_health_unknown else "health known again")
    if old.is_leader != new.is_leader:
        phrases.append("leader check passing" if new.is_leader else "no longer the leader")
    return phrases


def _describe_instance(old: Task, new: Task) -> list[str]:
    """Describe how the other members of its group affect whether a task serves."""
    if is_incomplete(new):
        is_new = not is_incomplete(old) or list_awaited(old) != list_awaited(new)
        return [str(describe_wait(new))] if is_new else []
    return ["ready"] if is_incomplete(old) and new.may_be_available else []


def is_step(new: Task) -> bool:
    """Return whether a task is in an intermediate startup state and has no error."""
    status = new.status
    return new.is_wanted and not status.error and status.state in STARTING


def _reason(task: Task) -> Text:
    """Return the error or exit code that explains a task's state, if any."""
    status = task.status
    if status.error:
        return (
            f"{status.error} (exit {status.exit_code})" if omits_exit_code(status) else status.error
        )
    if status.state in (TaskState.COMPLETE, TaskState.SHUTDOWN, TaskState.FAILED):
        return "" if status.exit_code is None else f"exit {status.exit_code}"
    return ""


def describe_service(old: Service | None, new: Service) -> list[str]:
    """Describe changes to a service's spec, update and ports, and its removal."""
    phrases = []
    if old is None:
        count = str(new.spec.replicas) if new.spec.mode.is_counted else "one per node"
        phrases.append(f"revision {new.revision}, replicas: {count}")
    elif old.revision != new.revision:
        phrases.append(", ".join([f"revision {new.revision}", *_describe_spec(old.spec, new.spec)]))
    elif old.spec.replicas != new.spec.replicas and not autoscale.list_new_decisions(old, new):
        phrases += _describe_spec(old.spec, new.spec)
    phrases += [] if old is None else autoscale.describe_status_change(old, new)
    phrases += [] if old is None else describe_sleep_change(old, new)
    phrases += _describe_update(old.update if old else None, new.update)
    phrases += canary.describe_change(old, new)
    if new.is_removing and not (old and old.is_removing):
        phrases.append("being removed")
    ports = [
        f"{port.published}->{port.target}/{port.protocol.value}"
        for port in new.ports or ()
        if port.published is not None
    ]
    if old is not None and old.ports != new.ports and ports:
        phrases.append(f"published {', '.join(ports)}")
    return phrases


def _describe_spec(old: ServiceSpec, new: ServiceSpec) -> list[str]:
    phrases = []
    if old.replicas != new.replicas:
        phrases.append(f"scaled {old.replicas} -> {new.replicas}")
    before, after = old.task.run.image, new.task.run.image
    if before != after:
        phrases.append(f"image {before or 'none'} -> {after or 'none'}")
    elif old.task.run.image_digest != new.task.run.image_digest:
        phrases.append(f"image {after} has a new digest")
    if old.task.force_update != new.task.force_update:
        phrases.append("forced")
    plain_old = replace(old, replicas=new.replicas, task=_without_image_and_force(old))
    if plain_old != replace(new, task=_without_image_and_force(new)):
        phrases.append("spec changed")
    return phrases


def _without_image_and_force(spec: ServiceSpec) -> TaskSpec:
    run = replace(spec.task.run, image="", image_digest="", image_platforms=())
    return replace(spec.task, run=run, force_update=0)


def _describe_update(old: UpdateStatus | None, new: UpdateStatus | None) -> list[str]:
    if new is None or new == old:
        return []
    is_same = old is not None and (old.state, old.revision) == (new.state, new.revision)
    if not is_same:
        message = _UPDATE_MESSAGES[new.state].format(new.revision)
        # A rollback's reason was already reported when it started.
        reported = old.reason if old is not None and old.revision == new.revision else ""
        reason = "" if new.reason == reported else new.reason
        if reported and reason and new.state is UpdateState.ROLLBACK_COMPLETED:
            reason = f"failed slots: {', '.join(map(str, new.failed_slots))}"
        return [_with_reason(message, reason)]
    newly_failed = sorted(set(new.failed_slots) - set(old.failed_slots if old else ()))
    if newly_failed:
        slots = ", ".join(map(str, newly_failed))
        return [_with_reason(f"slot {slots} failed during the update", new.reason)]
    return [str(new.message)] if old and new.message != old.message and new.message else []


_STORAGE_ROLE_MESSAGES = {
    "": "no longer stores shared volumes",
    "copy": "now stores a replica of shared volumes",
    "arbiter": "now the arbiter for shared volumes",
}


def describe_node(old: Node | None, new: Node) -> list[str]:
    """Describe changes to a node's state, availability, storage role and labels."""
    phrases = []
    if old is None or old.state is not new.state:
        before = "" if old is None else f"{old.state.value} -> "
        reason = new.message if new.state is NodeState.DOWN else ""
        phrases.append(_with_reason(f"{before}{new.state.value}", reason))
    if old is None:
        return phrases
    if old.availability is not new.availability:
        phrases.append(f"availability {old.availability.value} -> {new.availability.value}")
    if old.storage_role != new.storage_role:
        phrases.append(_STORAGE_ROLE_MESSAGES[new.storage_role])
    phrases += [
        f"label {key}={value}" for key, value in new.labels if (key, value) not in old.labels
    ]
    keys = {key for key, _ in new.labels}
    phrases += [f"label {key} removed" for key, _ in old.labels if key not in keys]
    if _without_attributes(old.description) != _without_attributes(new.description):
        phrases.append("description changed")
    return phrases


def _without_attributes(description: NodeDescription) -> NodeDescription:
    # Attributes can differ after each restart even if the machine has not changed.
    return replace(description, attributes=())


def describe_stack(old: Stack | None, new: Stack) -> list[str]:
    """Describe changes to a stack's revision, update and watch."""
    phrases = []
    if old is None or old.revision != new.revision:
        phrases.append(f"revision {new.revision}, {pluralize(len(new.spec.services), 'service')}")
    before, update = old.update if old else None, new.update
    if update is not None and (
        before is None or (before.state, before.revision) != (update.state, update.revision)
    ):
        is_reported = before is not None and before.reason == update.reason
        reason = "" if is_reported else failure(update)
        phrases.append(_with_reason(_UPDATE_MESSAGES[update.state].format(update.revision), reason))
    elif old is not None and old.watch is not None and new.watch is not None:
        phrases += _describe_watch(old.watch, new.watch)
    return phrases


def _describe_watch(old: ReleaseWatch, new: ReleaseWatch) -> list[str]:
    if new.failure and new.failure != old.failure:
        return [f"revision {new.revision} stays deployed although {new.failure}"]
    if new.suspect and new.suspect != old.suspect:
        return [f"{new.suspect} is in a crash loop since revision {new.revision}"]
    return [f"watch of revision {new.revision} ended"] if old.is_active > new.is_active else []


def describe_network(old: Network | None, new: Network) -> list[str]:
    """Describe changes to a network's subnets and labels, and its removal."""
    phrases = []
    if new.vni is not None and (old is None or old.vni is None):
        phrases.append(f"subnet {new.subnet}, VXLAN ID {new.vni}")
    elif old is None:
        phrases.append("waiting for subnet allocation")
    elif new.extra_subnets != old.extra_subnets:
        phrases.append(f"subnet {new.extra_subnets[-1]} added")
    if new.message and (old is None or old.message != new.message):
        phrases.append(new.message)
    if old is not None and old.spec.labels != new.spec.labels:
        phrases.append("labels changed")
    if new.is_removing and not (old and old.is_removing):
        phrases.append("being removed")
    return phrases


def describe_file(old: Pairs | None, new: Pairs) -> list[str]:
    """Describe changes to the labels of a config or secret, which is otherwise immutable."""
    return ["labels changed"] if old is not None and old != new else []


def _with_reason(text: str, reason: Text) -> str:
    return f"{text}: {reason}" if reason else text
