"""Accounts for metric series, which keep one user from displacing another user's metrics.

A service's series are charged to the deployer who last changed it. Each user's previews share a
separate account, because they often use the same credentials as production. The account of all
other services is "".
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from typing import TypeVar

T = TypeVar("T")

# Usernames cannot contain spaces.
_PREVIEWS = " (previews)"


def name_account(owner: str, *, is_preview: bool) -> str:
    """Return the account of a service, given its `owner` field."""
    return f"{owner}{_PREVIEWS}" if is_preview else owner


def is_preview_account(account: str) -> bool:
    """Return whether an account is that of a user's previews."""
    return account.endswith(_PREVIEWS)


def interleave(items: Iterable[T], key: Callable[[T], Hashable]) -> list[T]:
    """Return the items in round-robin order of their groups, keeping the order within each group.

    Truncating the result drops the items of the largest groups first.
    """
    ranks = defaultdict[Hashable, "itertools.count[int]"](itertools.count)
    return sorted(items, key=lambda item: next(ranks[key(item)]))
