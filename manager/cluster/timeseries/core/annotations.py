"""Chart annotations: cluster changes that may explain a change in the metrics."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.messages.history import Annotation
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.tasktext import Text

RELEASE, ROLLBACK, SCALED, CRASH = "release", "rollback", "scaled", "crash"
DRAINED, ACTIVE, LOST, BACK = "drained", "active", "lost", "back"

_FAILED = (TaskState.FAILED, TaskState.REJECTED)
TEXT_LIMIT = 200


def annotation_for(
    old: Object | None, new: Object, at_s: int, node_name: Callable[[str], str]
) -> Annotation | None:
    """Return the annotation for a row change, or None if the change is not relevant."""
    match old, new:
        case Service() | None, Service():
            return _service_annotation(old, new, at_s)
        case Task(), Task() if new.status.state in _FAILED and old.status.state not in _FAILED:
            text = new.status.error or new.status.state.value
            service, node = new.service_name, node_name(new.node_id or "")
            return Annotation(
                at_s=at_s, kind=CRASH, text=text[:TEXT_LIMIT], service=service, node=node
            )
        case Node(), Node():
            return _node_annotation(old, new, at_s)
    return None


def _service_annotation(old: Service | None, new: Service, at_s: int) -> Annotation | None:
    def mark(what: str, text: Text, revision: int = 0) -> Annotation:
        text = text[:TEXT_LIMIT]
        return Annotation(at_s=at_s, kind=what, text=text, service=new.name, revision=revision)

    if old is None:
        return mark(RELEASE, f"revision {new.revision}", new.revision)
    if new.task_revision != old.task_revision:
        update, text = new.update, f"revision {new.revision}"
        if update is not None and update.state.is_rollback:
            return mark(ROLLBACK, f"{text}: " + (update.reason or update.message), new.revision)
        return mark(RELEASE, text, new.revision)
    before, after = old.spec.replicas, new.spec.replicas
    return mark(SCALED, f"{before} to {after} replicas") if before != after else None


def _node_annotation(old: Node, new: Node, at_s: int) -> Annotation | None:
    def mark(what: str) -> Annotation:
        return Annotation(at_s=at_s, kind=what, text=what, node=new.name)

    if new.availability is not old.availability:
        return mark(ACTIVE if new.availability is Availability.ACTIVE else DRAINED)
    if new.state is not old.state and NodeState.DOWN in (new.state, old.state):
        return mark(LOST if new.state is NodeState.DOWN else BACK)
    return None
