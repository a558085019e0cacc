"""Messages for one-off runs (`skep run`)."""

from __future__ import annotations

from skep.domain.base import Pairs, Struct
from skep.domain.confidential import Confidential
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.oneoffs import OneOff
from skep.domain.rows.states import TaskState
from skep.domain.tasktext import Text


class OneOffSpec(Struct, frozen=True, kw_only=True):
    """The ways in which a run differs from its service. Templates are not expanded."""

    command: Confidential[tuple[str, ...]] = ()
    """Replaces the service's command. As with `docker run`, the entrypoint still applies."""
    entrypoint: Confidential[tuple[str, ...]] = ()
    """Replaces the entrypoint and discards the service's command. `("",)` removes the entrypoint.
    """
    env: Confidential[Pairs] = ()
    user: str = ""
    working_dir: str = ""
    is_tty: bool = False
    """Whether the command gets a terminal. Requires an attached client."""
    has_input: bool = False
    """Whether the command reads stdin from the client. Requires an attached client."""
    added_targets: tuple[str, ...] = ()
    """For `DeployStackRequest.run`, the targets of the mounts that only the run has. Their storage
    does not count as the service's data.
    """


class StartOneOffRequest(Struct, frozen=True, kw_only=True):
    """Starts a run of the service `ref`."""

    request_id: str
    ref: str
    spec: OneOffSpec = OneOffSpec()
    attach: bool = False
    """Hold the task back until the client has opened Execution/AttachRun."""


class OneOffView(Struct, frozen=True, kw_only=True):
    """A run: its hidden service and its task."""

    service: Service
    task: Task

    @property
    def name(self) -> str:
        """The name of the run, such as "shop_web-run-1f2e3d4c"."""
        return self.service.name

    @property
    def one_off(self) -> OneOff:
        """The run's origin, author and state."""
        assert self.service.one_off is not None, self.service.id
        return self.service.one_off

    @property
    def is_finished(self) -> bool:
        """Whether the run has exited, could not start, or was given up with its node."""
        return self.task.is_terminal or self.one_off.finished_at_ns is not None

    @property
    def is_lost(self) -> bool:
        """Whether the run's node is down, so that the outcome of a started run is unknown."""
        if self.task.is_terminal:
            return self.task.status.state is TaskState.ORPHANED
        return self.task.lost_at_ns is not None

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None unless the command has exited by itself."""
        state, code = self.task.status.state, self.task.status.exit_code
        if state is TaskState.COMPLETE:
            return 0
        return code if state is TaskState.FAILED and code else None

    @property
    def problem(self) -> Text:
        """Why a finished run has no exit code, or why an unfinished run is not running."""
        status = self.task.status
        if self.exit_code is not None:
            return ""
        if self.one_off.failure:
            return self.one_off.failure
        if self.is_lost:
            return "its node is down, so its outcome is unknown"
        return status.error or ("it was stopped" if self.is_finished else "")


class ListOneOffsRequest(Struct, frozen=True, kw_only=True):
    """Lists all runs, or the runs of one service."""

    service: str = ""
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListOneOffsResponse(Struct, frozen=True, kw_only=True):
    """Active and retained runs, oldest first."""

    runs: tuple[OneOffView, ...] = ()
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""
