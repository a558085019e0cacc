"""Serves one repository to one peer, using version 2 of restic's REST protocol.

The job selects the repository, so a peer cannot reach any other. Managers have full access.
Workers can read, and during a backup they can add data, indexes and snapshots. They can remove only
the locks that they have created.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import re
import socket
from pathlib import Path

import msgspec
from aiohttp import web

from skep.domain.messages.peers import StoreJob
from skep.errors import Rejected
from skep.rpc.peers import CHUNK_BYTES, relay
from skep.runtime.diskwork import make_directory
from skep.runtime.env import Env, Stream
from skep.runtime.rejections import create_rejection_log
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.volumes.adapters.backups import store as files
from skep.worker.volumes.adapters.backups.store import KINDS, RepositoryStore, StoreFull, Upload

# restic writes packs of about 16 MiB, and supports up to 128 MiB.
FILE_LIMIT_BYTES = 256 << 20
# Locks are exempt from the space limits. restic holds two while it refreshes one.
LOCKS_LIMIT = 16
# An upload that sends nothing for this long loses its reserved space.
READ_TIMEOUT_S = 120.0
LIST_BATCH = 1000
_LIST_TYPE = "application/vnd.x.restic.rest.v2"
_PATH = re.compile(f"/(?:config|({'|'.join(KINDS)})/([0-9a-f]{{64}})?)")


class RestServer:
    """The server for one `StoreJob`."""

    def __init__(
        self, env: Env, store: RepositoryStore, work: BackgroundWork, job: StoreJob
    ) -> None:
        self._env = env
        self._store = store
        self._work = work
        self._job = job
        self._directory = store.locate(job.path)
        self._locks: set[Path] = set()
        self._server = web.Server(
            self._handle,
            handler_cancellation=True,
            access_log=None,
            auto_decompress=False,
            logger=create_rejection_log(__name__),
        )
        self.problems = asyncio.Queue[str](1)
        """Receives the reason for a failed request, of which restic reports only the status."""

    async def serve(self, stream: Stream) -> None:
        """Serve one HTTP connection."""
        near, far = socket.socketpair()
        with contextlib.ExitStack() as cleanup, contextlib.suppress(OSError):
            cleanup.enter_context(near)
            cleanup.enter_context(far)
            loop = asyncio.get_running_loop()
            transport, _ = await loop.connect_accepted_socket(self._server, far)
            cleanup.callback(transport.abort)
            reader, writer = await asyncio.open_connection(sock=near, limit=CHUNK_BYTES)
            cleanup.callback(writer.transport.abort)
            await relay(self._env, stream, reader, writer)

    async def close(self) -> None:
        """Cancel all requests, and remove the locks that a killed restic has left."""
        await self._server.shutdown(0.1)
        await self._work.wait_for(f"store/{self._job.path}")
        for lock in tuple(self._locks):
            with contextlib.suppress(OSError):
                await self._remove(lock)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            return await self._route(request)
        except StoreFull as error:
            return self._fail(507, str(error))
        except (Rejected, ConnectionError, TimeoutError):
            return web.Response(status=400)
        except OSError as error:
            status = 507 if error.errno in (errno.ENOSPC, errno.EDQUOT) else 500
            return self._fail(status, f"cannot access {self._directory}: {error.strerror}")

    def _fail(self, status: int, problem: str) -> web.Response:
        # When a repack does not fit, the manager retries without repacking.
        can_retry = status == 507 and self._job.has_full_access
        if self.problems.empty() and not can_retry:
            self.problems.put_nowait(problem)
        return web.Response(status=status, text=problem)

    async def _route(self, request: web.BaseRequest) -> web.StreamResponse:
        method, has_full_access = request.method, self._job.has_full_access
        target = request.raw_path.removeprefix(f"/{self._job.path}")
        if (method, target) == ("POST", "/?create=true") and has_full_access:
            for kind in KINDS:
                await self._work.in_thread(make_directory, self._directory / kind)
            return web.Response()
        match = _PATH.fullmatch(target)
        if match is None:
            raise web.HTTPForbidden
        kind, name = match.groups("")
        if kind and not name:
            if method != "GET":
                raise web.HTTPForbidden
            return await self._list(request, self._directory / kind)
        path = Path(self._directory, kind, name[:2] if kind == "data" else "", name or "config")
        if method in ("GET", "HEAD"):
            return web.FileResponse(path, CHUNK_BYTES)
        if method == "POST" and (has_full_access or self._can_append(kind)):
            await self._save(request, kind, path)
        elif method == "DELETE" and (has_full_access or path in self._locks):
            await self._remove(path)
        else:
            raise web.HTTPForbidden
        return web.Response()

    def _can_append(self, kind: str) -> bool:
        if self._job.is_read_only or kind in ("", "keys"):
            return False
        # Files outside an initialized repository would not count toward the limits.
        return (self._directory / "config").exists()

    async def _list(self, request: web.BaseRequest, directory: Path) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": _LIST_TYPE})
        await response.prepare(request)
        await response.write(b"[")
        entries = ({"name": name, "size": size} for name, size in files.list_files(directory))
        separator = b""
        while batch := await self._work.in_thread(lambda: [*itertools.islice(entries, LIST_BATCH)]):
            await response.write(separator + msgspec.json.encode(batch)[1:-1])
            separator = b","
        await response.write_eof(b"]")
        return response

    async def _save(self, request: web.BaseRequest, kind: str, path: Path) -> None:
        size_bytes = request.content_length
        if not size_bytes or size_bytes > FILE_LIMIT_BYTES:
            raise web.HTTPBadRequest
        if kind == "locks":
            is_foreign = path not in self._locks and await self._work.in_thread(path.exists)
            if is_foreign or size_bytes > files.BLOCK_BYTES or len(self._locks) >= LOCKS_LIMIT:
                raise web.HTTPForbidden
            self._locks.add(path)
        with contextlib.ExitStack() as resources:
            resources.enter_context(self._store.reserve(self._job, kind, size_bytes))
            upload = resources.enter_context(contextlib.closing(Upload(self._store)))
            while data := await self._env.clock.within(READ_TIMEOUT_S, request.content.readany()):
                await self._work.in_thread(upload.write, data)
            # A peer that disconnects now must not get its file stored without being charged.
            commit = self._commit(upload, path, size_bytes, resources.pop_all())
            await self._work.run_shielded(f"store/{self._job.path}", commit)

    async def _commit(
        self, upload: Upload, path: Path, size_bytes: int, resources: contextlib.ExitStack
    ) -> None:
        with resources:
            if await self._work.in_thread(upload.commit, path):
                self._charge(max(size_bytes, files.BLOCK_BYTES))
                if path.parent.name == "locks":
                    # A concurrent request may have deleted the lock before it existed.
                    self._locks.add(path)

    async def _remove(self, path: Path) -> None:
        self._charge(-await self._work.in_thread(files.remove_file, path))
        if not path.exists():  # noqa: ASYNC240 - an upload must not finish in between
            self._locks.discard(path)

    def _charge(self, size_bytes: int) -> None:
        self._store.used_bytes[files.parent_of(self._job.path)] += size_bytes
