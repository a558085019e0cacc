"""Lets controllers change stacks through the API, as a user would."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from skep.domain.identity import Delegation
from skep.domain.principal import Principal

if TYPE_CHECKING:
    from skep.client import Cluster


class Connect(Protocol):
    """Returns an in-process client for an unattended change. It needs no closing.

    Its calls have the author's current permissions. They are audited as deferred writes, and
    fail with `Unavailable` once this manager is not the leader.
    """

    def __call__(self, author: Principal, delegation: Delegation) -> Cluster:
        """Connect on behalf of a followed stack, or of the author of a revision."""
