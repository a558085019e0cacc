"""The exit for responses to API calls, where they are redacted for the caller."""

from __future__ import annotations

from skep.api import codec
from skep.domain.base import Struct, replace
from skep.domain.identity import current_caller
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.redaction import Redactor, RowCache
from skep.runtime.env import Env


def cache_rows(store: Store) -> RowCache:
    """Return a cache of redacted rows that follows a store."""
    cache = RowCache()
    store.subscribe(cache.on_commit, RowCache.KINDS)
    return cache


class Responses:
    """Redacts and encodes responses."""

    def __init__(self, env: Env, store: Store) -> None:
        self._env = env
        self._store = store
        self._cache = cache_rows(store)

    async def encode(self, response: Struct, *, is_authorized: bool = False) -> bytes:
        """Encode a response for the current caller. Long lists yield to the event loop.

        For `is_authorized`, see `Redactor.apply`.
        """
        redactor = Redactor(self._store.tables, current_caller.get(), self._cache)
        if redactor.scope is None or not type(response).__name__.startswith("List"):
            return codec.encode(redactor.apply(response, is_authorized=is_authorized))
        lists: dict[str, tuple[Struct, ...]] = {}
        for name in response.__struct_fields__:
            items = getattr(response, name)
            if isinstance(items, tuple) and items and isinstance(items[0], Struct):
                paced = with_pauses(self._env, items)
                lists[name] = tuple([redactor.apply(item) async for item in paced])
        rest = redactor.apply(replace(response, **dict.fromkeys(lists, ())))
        return codec.encode(replace(rest, **lists))
