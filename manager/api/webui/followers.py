"""Provides each browser tab with a cluster watcher (`Follower`) scoped to its user."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from skep.domain.base import replace
from skep.domain.identity import Caller
from skep.manager.api.webui.accounts import ManagerAccount
from skep.manager.api.webui.client import connect
from skep.manager.api.webui.context import WebUiContext
from skep.manager.api.webui.login import AUDIT_ORIGIN
from skep.manager.workloads.authorization.core.redaction import Redactor
from skep.ui.follower import Follower
from skep.ui.users import User


class Followers:
    """The cluster watchers that stream state to open browser tabs.

    Admins share one `Follower`, which reads with the manager's identity. Each viewer and each
    deployer gets a separate `Follower`, which calls the API as that user and is charged to them.
    Users with the same stacks do not share one, so a `Follower` never outlives its certificate.
    """

    def __init__(self, context: WebUiContext, manager: Caller) -> None:
        self._context = context
        self._shared = self._create(manager)
        self._limited: dict[Caller, Follower] = {}
        self._page_counts: Counter[Caller] = Counter()

    @contextmanager
    def use(self, user: User) -> Iterator[Follower]:
        """Provide the `Follower` for one browser tab.

        A separate `Follower` stops when the user's last tab closes.
        """
        assert user.caller is not None
        # A user's stack patterns never change, and tabs are disconnected when their user is
        # removed.
        if Redactor(self._context.store.tables, user.caller).scope is None:
            yield self._shared
            return
        caller = replace(user.caller, address=AUDIT_ORIGIN)
        if caller not in self._limited:
            self._limited[caller] = self._create(caller)
        self._page_counts[caller] += 1
        try:
            yield self._limited[caller]
        finally:
            self._page_counts[caller] -= 1
            if not self._page_counts[caller]:
                del self._page_counts[caller]
                self._limited.pop(caller).cancel()

    async def close(self) -> None:
        """Stop all cluster watchers."""
        for follower in (self._shared, *self._limited.values()):
            await follower.close()

    def _create(self, caller: Caller) -> Follower:
        context = self._context
        cluster = connect(context.env, context.service, caller)
        return Follower(cluster, context.env, "", ManagerAccount(context, caller))
