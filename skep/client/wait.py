"""Whether a stack runs as asked, all its services together."""

from __future__ import annotations

from skep.client.convergence import HOLD_S, Waiting
from skep.client.errors import ClientError, NotConverged
from skep.client.stackupdates import failure, late
from skep.domain.rows.problems import Phase
from skep.explain.stacks import WholeStack, is_given_up


class StackWaiting:
    """One wait for a stack, and the stack as last seen. Its update decides while there is one, and
    its services after that."""

    def __init__(self, stable_s: float) -> None:
        self.whole: WholeStack | None = None
        self._stable_s = stable_s
        self._services: Waiting | None = None
        self._failed_since: float | None = None

    def is_over(self, whole: WholeStack, now: float) -> bool:
        """Whether the stack, as seen now, runs as asked. Raises the error that its update ended
        with otherwise."""
        self.whole = whole
        update = whole.stack.update
        if update is not None and update.state.is_active:
            self._services = self._failed_since = None
            return False
        if update is not None and (update.state.is_paused or is_given_up(update)):
            if self._failed_since is None:
                self._failed_since = now
            if now - self._failed_since >= HOLD_S:
                raise failure(whole.stack, update, tuple(whole.services))
            return False
        self._failed_since = None
        if self._services is None:
            revisions = {view.service.id: whole.asked_revision(view) for view in whole.services}
            self._services = Waiting(revisions, self._stable_s)
        # Those that the stack no longer names may take long to end.
        views = tuple(view for view in whole.services if view.phase is not Phase.REMOVING)
        return self._services.is_over(views, now)

    def timed_out(self, timeout_s: float) -> ClientError:
        """The error for a wait that took too long."""
        if self._services is not None:
            return self._services.timed_out(timeout_s)
        assert self.whole is not None
        views = tuple(self.whole.services)
        text = f"not updated after {timeout_s:g} s: {late(self.whole.stack, views)}"
        return NotConverged(text, views, self.whole.causes)
