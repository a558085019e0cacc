"""The exit for responses to API calls, where they are redacted for the caller and split into pages.

A list that a handler returns only refers to rows, so it costs little until it is encoded. If it
does not fit in one page, it is retained as a cursor, and all of its pages show the same version.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import Struct, replace
from skep.domain.confidential import find_fields, get_marker
from skep.domain.identity import FORWARDED, Identity, current_caller
from skep.errors import CallError, Code, invalid_field
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.manager.orchestration.identity.responses import RESPONSE_LIMIT_BYTES, too_large_error
from skep.manager.workloads.authorization.core.redaction import Redactor, RowCache
from skep.runtime.env import CallHandler, Env

PAGE_BYTES = 2 * 1024**2
# Clients request the next page at once. A cursor keeps replaced rows in memory.
CURSOR_LIFETIME_S = 30.0
CURSORS_LIMIT = 16
# Distinguishes these page tokens from those of `ListTasks`, which start with a service name.
_CURSOR_PREFIX = "@"


def cache_rows(store: Store) -> RowCache:
    """Return a cache of redacted rows that follows a store."""
    cache = RowCache()
    store.subscribe(cache.on_commit, RowCache.KINDS)
    return cache


@dataclass(frozen=True)
class _Cursor:
    """The position in a list at which its next page starts."""

    request_type: type[Struct]
    response: Struct
    offset: int = 0


class Responses:
    """Redacts and encodes responses."""

    def __init__(self, env: Env, store: Store) -> None:
        self._env = env
        self._store = store
        self._cache = cache_rows(store)
        self._cursors: dict[Identity | None, dict[str, _Cursor]] = {}

    def guard(self, handlers: Mapping[str, CallHandler]) -> dict[str, CallHandler]:
        """Wrap handlers that do not use `encode`, if they can return confidential values."""

        async def redact(method: str, kind: type[Struct], request: bytes) -> bytes:
            return await self.encode(codec.decode(kind, await handlers[method](request)))

        guarded = dict(handlers)
        for method in handlers:
            name = method.removeprefix(FORWARDED)
            kind = METHODS[name].response
            if any(role.is_limited for role in PERMISSIONS[name]) and find_fields(kind, get_marker):
                guarded[method] = partial(redact, method, kind)
        return guarded

    async def encode(self, response: Struct, *, is_authorized: bool = False) -> bytes:
        """Encode a response for the current caller. For `is_authorized`, see `Redactor.apply`."""
        return codec.encode(self._create_redactor().apply(response, is_authorized=is_authorized))

    async def encode_list(self, request: Any, response: Struct) -> bytes:
        """Encode the first page of a list, or all of it if the request does not set `paginate`.

        Raises:
            CallError: The list is too large for one response.
        """
        return await self._encode_page(request, _Cursor(type(request), response))

    async def resume_list(self, request: Any) -> bytes | None:
        """Encode the page that a request refers to. Return None if its handler must run instead.

        Raises:
            CallError: ABORTED if the cursor has expired, or is on another manager.
            Rejected: The token is invalid.
        """
        if not request.page_token.startswith(_CURSOR_PREFIX):
            if request.page_token and not hasattr(request, "page_size"):
                raise invalid_field("page_token", "use the token returned with the previous page")
            return None
        cursor = self._drop_cursor(_get_identity(), request.page_token)
        if cursor is None or cursor.request_type is not type(request):
            raise CallError(Code.ABORTED, "the page token has expired; start at the first page")
        return await self._encode_page(request, cursor)

    def _create_redactor(self) -> Redactor:
        return Redactor(self._store.tables, current_caller.get(), self._cache)

    async def _encode_page(self, request: Any, cursor: _Cursor) -> bytes:
        redactor, lists = self._create_redactor(), _find_lists(cursor.response)
        rest = redactor.apply(replace(cursor.response, **dict.fromkeys(lists, ())))
        limit_bytes = PAGE_BYTES if request.paginate else RESPONSE_LIMIT_BYTES
        page, size_bytes, offset = defaultdict[str, list[msgspec.Raw]](list), 0, cursor.offset
        async for name, item in with_pauses(self._env, _iterate_items(lists, offset)):
            data = codec.encode(redactor.apply(item))
            size_bytes += len(data)
            if size_bytes > limit_bytes and page:
                if not request.paginate:
                    raise too_large_error("the list", "set 'paginate' in the request")
                next_page = _Cursor(cursor.request_type, cursor.response, offset)
                rest = replace(rest, next_page_token=self._retain_cursor(next_page))
                break
            page[name].append(msgspec.Raw(data))
            offset += 1
        return codec.encode(replace(rest, **page))

    def _retain_cursor(self, cursor: _Cursor) -> str:
        """Retain a cursor for the current caller, and return its page token."""
        identity, token = _get_identity(), f"{_CURSOR_PREFIX}{self._env.ids.new_id()}"
        cursors = self._cursors.setdefault(identity, {})
        cursors[token] = cursor
        if len(cursors) > CURSORS_LIMIT:
            del cursors[next(iter(cursors))]
        expire = partial(self._expire_cursor, identity, token)
        self._env.clock.call_at(self._env.now() + CURSOR_LIFETIME_S, expire)
        return token

    def _expire_cursor(self, identity: Identity | None, token: str) -> None:
        self._drop_cursor(identity, token)

    def _drop_cursor(self, identity: Identity | None, token: str) -> _Cursor | None:
        cursors = self._cursors.get(identity, {})
        cursor = cursors.pop(token, None)
        if not cursors:
            self._cursors.pop(identity, None)
        return cursor


def _get_identity() -> Identity | None:
    caller = current_caller.get()
    return None if caller is None else caller.identity


def _find_lists(response: Struct) -> dict[str, tuple[Struct, ...]]:
    """Return the fields of a response that are lists of objects and are not empty."""
    return {
        name: items
        for name, items in msgspec.structs.asdict(response).items()
        if isinstance(items, tuple) and items and isinstance(items[0], Struct)
    }


def _iterate_items(
    lists: dict[str, tuple[Struct, ...]], start: int
) -> Iterator[tuple[str, Struct]]:
    named = (zip(itertools.repeat(name), items) for name, items in lists.items())
    return itertools.islice(itertools.chain.from_iterable(named), start, None)
