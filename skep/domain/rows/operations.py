"""Long-running operations: their table, their claims, and the requests that apply to all kinds."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.principal import DataRestriction
from skep.domain.rows.backups import BackupRun
from skep.domain.rows.moves import Evacuation, VolumeMove
from skep.domain.rows.objects import Object
from skep.domain.rows.rebalance import Rebalance, RebalancePlan
from skep.domain.rows.reboots import Reboot
from skep.domain.rows.recovery import Recovery
from skep.domain.rows.restores import Restore
from skep.domain.rows.upgrades import Upgrade
from skep.domain.tasktext import Text


class OperationKind(enum.Enum):
    """What an operation does."""

    MOVE = "move"
    EVACUATION = "evacuation"
    """Moves the volumes off a node, and then drains it."""
    BACKUP = "backup"
    EXPORT = "export"
    IMPORT = "import"
    RESTORE = "restore"
    VERIFICATION = "verification"
    RECOVERY = "recovery"
    """Restores the images and volumes of a cluster that was created from a backup."""
    REBOOT = "reboot"
    UPGRADE = "upgrade"
    REBALANCE = "rebalance"
    DRAIN = "drain"
    """Not stored, but derived from a node's availability."""
    RELEASE = "release"
    """Not stored, but derived from the update status of a stack or service."""

    @property
    def is_derived(self) -> bool:
        """Whether operations of this kind are only a view of other rows."""
        return self in (OperationKind.DRAIN, OperationKind.RELEASE)

    @property
    def is_admin_only(self) -> bool:
        """Whether deployers may not cancel such an operation, even in their own stacks."""
        return self.state_field not in ("backup", "restore")

    @property
    def state_field(self) -> str:
        """The field of `Operation` that has the state of this kind."""
        return _SHARED_STATE_FIELDS.get(self, self.value)


_SHARED_STATE_FIELDS = {
    OperationKind.VERIFICATION: "restore",
    OperationKind.IMPORT: "restore",
    OperationKind.EXPORT: "backup",
}


class OperationPhase(enum.Enum):
    """The current step of an operation, or its outcome. Each kind uses some of the steps."""

    QUEUED = "queued"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELED = "canceled"
    RUNNING = "running"
    CHECKING = "checking"
    PREPARING = "preparing"
    COPYING = "copying"
    STAGING = "staging"
    STOPPING = "stopping"
    SYNCING = "syncing"
    SWAPPING = "swapping"
    LOADING = "loading"
    FLUSHING = "flushing"
    STARTING = "starting"
    COMMITTING = "committing"
    REVERTING = "reverting"
    DRAINING = "draining"
    REBOOTING = "rebooting"
    INSTALLING = "installing"
    RECOVERING = "recovering"

    @property
    def is_final(self) -> bool:
        """Whether the phase is an outcome."""
        return self in (OperationPhase.COMPLETED, OperationPhase.FAILED, OperationPhase.CANCELED)


class OperationPriority(enum.Enum):
    """How an operation treats other operations that are stalled."""

    NORMAL = "normal"
    """It waits for its turn."""
    PROTECTIVE = "protective"
    """It saves or restores data, so it overtakes and preempts stalled operations."""
    RECOVERY = "recovery"
    """It replaces lost data, so it also cancels operations that wait for a lost node."""


class ClaimResource(enum.Enum):
    """What an operation can claim."""

    NODE = "node"
    VOLUME = "volume"
    SERVICE = "service"
    MAINTENANCE = "maintenance"
    """The cluster's tolerance for one node that is deliberately out of service."""


class OperationClaim(Struct, frozen=True, kw_only=True):
    """A resource that an operation holds or is waiting for."""

    resource: ClaimResource
    key: str = ""
    """The ID of a node, or the name of a volume or service."""
    is_exclusive: bool = False
    """Whether the operation interrupts or changes the resource, rather than only relying on it."""
    is_granted: bool = False


class WaitReason(enum.Enum):
    """Why an operation cannot continue yet. `skep.explain.operations` has the text of each."""

    OPERATION = "operation"
    """Another operation must go first."""
    CAPACITY = "capacity"
    """Too many operations of its kind are running."""
    BUDGET = "budget"
    USER = "user"
    NODE = "node"
    """A node is down or not connected."""
    PLACEMENT = "placement"
    """No node is eligible."""
    TASK_PREPARATION = "task-preparation"
    TASK_HEALTH = "task-health"
    TASK_EXIT = "task-exit"
    RUN = "run"
    """A job or one-off run must finish."""
    UPDATE = "update"
    STORAGE = "storage"
    RETRY = "retry"
    ELECTION = "election"
    """A new leader does not know yet which managers respond."""


class OperationWait(Struct, frozen=True, kw_only=True):
    """What an operation is waiting for."""

    reason: WaitReason
    subject: str = ""
    """The name of the node, task or service, or the title of the other operation."""
    operation_id: str = ""
    """The other operation, if the reason is OPERATION."""
    detail: Text = ""
    """Specifics for users. If set, it is displayed instead of the reason's standard text."""
    is_preemptible: bool = False
    """Whether the operation can lend its claims, and repeat its phase afterward. It must have no
    job and no half-finished change, and must replace this condition before it continues.
    """


class Operation(Object, frozen=True, kw_only=True):
    """Work that the leader drives to completion, whether or not a client is waiting for it."""

    kind: OperationKind
    subject: str = ""
    """What it acts on, such as "shop_data to w2"."""
    stack: str = ""
    """The stack whose users can see it. If empty, only users without stack limits can."""
    author: str = ""
    """Who started it, such as "deployer anna"."""
    parent_id: str = ""
    """The operation that started this one, and shares its claims and its age with it."""
    priority: OperationPriority = OperationPriority.NORMAL
    phase: OperationPhase = OperationPhase.QUEUED
    phase_started_at_ns: int = 0
    claims: tuple[OperationClaim, ...] = ()
    waiting_for: OperationWait | None = None
    done_bytes: int = 0
    total_bytes: int = 0
    """With `done_bytes`, the progress of the current phase, or 0 if it is unknown."""
    canceled_by: str = ""
    """Who has canceled it. It may still have to undo or finish a step."""
    error: Text = ""
    """Why it failed or was canceled. It may quote a command's output."""
    warning: Text = ""
    """What a user should know about its outcome."""
    restriction: DataRestriction | None = None
    """Limits who may read its task text, which can quote restricted data or a destination."""
    # The state of each kind. Exactly one is set; see `OperationKind.state_field`.
    move: VolumeMove | None = None
    evacuation: Evacuation | None = None
    reboot: Reboot | None = None
    upgrade: Upgrade | None = None
    rebalance: Rebalance | None = None
    backup: BackupRun | None = None
    restore: Restore | None = None
    recovery: Recovery | None = None

    @property
    def is_finished(self) -> bool:
        """Whether it has completed, failed or been canceled, including any cleanup."""
        return self.phase.is_final

    @property
    def is_admitted(self) -> bool:
        """Whether all of its claims are granted. Only then does it take steps."""
        return all(claim.is_granted for claim in self.claims)

    def is_part_of_drain(self, node_id: str) -> bool:
        """Return whether this is a move that the drain of a node has started."""
        return (
            self.move is not None and self.move.is_shipped_only and self.move.source_id == node_id
        )

    @property
    def title(self) -> str:
        """A noun phrase, such as "move of shop_data to w2"."""
        return f"{self.kind.value} of {self.subject}" if self.subject else self.kind.value


class ListOperationsRequest(Struct, frozen=True, kw_only=True):
    """Lists the operations that the caller can see, and the drains and releases in progress."""

    include_finished: bool = False
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListOperationsResponse(Struct, frozen=True, kw_only=True):
    """Operations, oldest first."""

    operations: tuple[Operation, ...] = ()
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class CancelOperationRequest(Struct, frozen=True, kw_only=True):
    """Cancels the operation `ref`, which then undoes what it has changed."""

    request_id: str
    ref: str
    force: bool = False
    """Do not wait for a node to undo its part. The operation's warning then says what is left."""


class PlanOperationRequest(Struct, frozen=True, kw_only=True):
    """Requests what StartOperation would do."""

    kind: OperationKind


class OperationPlan(Struct, frozen=True, kw_only=True):
    """What an operation would do if it started now. The field of its kind is set."""

    rebalance: RebalancePlan | None = None


class StartOperationRequest(Struct, frozen=True, kw_only=True):
    """Starts an operation of a kind that takes no arguments, or joins the one in progress."""

    request_id: str
    kind: OperationKind

    @property
    def name(self) -> str:
        """The request's subject in the audit log."""
        return self.kind.value


class ScheduleOperationRequest(Struct, frozen=True, kw_only=True):
    """Sets or removes the schedule of a kind that takes no arguments. See `OperationSchedule`."""

    request_id: str
    kind: OperationKind
    interval_ns: int = 0
    """From 10 seconds to 24 hours, or 0 to remove the schedule."""

    @property
    def name(self) -> str:
        """The request's subject in the audit log."""
        return self.kind.value
