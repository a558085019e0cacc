"""Holds the objects of one commit in memory, and fetches files when they are first read.

A stack is often a small part of its repository. If the server supports filters, the first fetch
brings only the directories. Reading a file then also fetches the small files around it, because
each request costs a round trip.
"""

from __future__ import annotations

import io
import re
import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from stat import S_ISDIR

from dulwich import errors, pack
from dulwich.objects import Blob, Commit, Tag, Tree, object_header, parse_tree

from skep.errors import BudgetExceeded, Rejected
from skep.manager.controllers.git.adapters.session import Session, Target
from skep.manager.controllers.git.core.reports import UNPACKED_LIMIT_BYTES, GitFailed
from skep.manager.controllers.git.core.tree import TreeEntry

# Together, these limit the files that are fetched needlessly to 16 MiB per request.
PREFETCH_ENTRIES_LIMIT = 500
_PREFETCH_FILTER = b"blob:limit=32768"
# The memory for indexing an object.
_OVERHEAD_BYTES = 300
_COMMITTER = re.compile(rb"^committer .*> (\d{1,12}) [+-]\d+$", re.MULTILINE)
_CORRUPT = (
    *(errors.ApplyDeltaError, errors.ChecksumMismatch, errors.FileFormatException, zlib.error),
    *(AssertionError, IndexError, KeyError, OverflowError, TypeError, ValueError),
)

_Object = tuple[int, bytes]
"""The number of an object's type, and its content."""


class FetchedCommit:
    """The `Objects` of a commit. Their IDs are computed from their content."""

    def __init__(self, session: Session, target: Target) -> None:
        self._session = session
        self._objects: dict[bytes, _Object] = {}
        self._trees: dict[bytes, dict[bytes, TreeEntry]] = {}
        self._parents: dict[bytes, bytes] = {}
        self._prefetched: set[bytes] = set()
        self._unpacked_bytes = 0
        self.failure: GitFailed | BudgetExceeded | None = None
        """Why a fetch has failed, in case the caller has handled the exception."""
        self._fetch([target.object_id], b"blob:none")
        if self._objects.get(target.commit, (Commit.type_num,))[0] != Commit.type_num:
            raise Rejected("the reference does not point to a commit")
        headers, _, message = self._get(target.commit, Commit.type_num).partition(b"\n\n")
        self.root = headers.partition(b"\n")[0].removeprefix(b"tree ")
        """The ID of the root directory."""
        self.subject = message.lstrip().partition(b"\n")[0].decode(errors="replace")
        """The first line of the commit message."""
        self.committed_at_s = int(match[1]) if (match := _COMMITTER.search(headers)) else 0

    def list_tree(self, object_id: bytes) -> Mapping[bytes, TreeEntry]:
        if object_id not in self._trees:
            content = self._get(object_id, Tree.type_num)
            try:
                items = list(parse_tree(content, self._session.object_format.oid_length))
            except _CORRUPT:
                raise Rejected("the commit has a malformed directory; run 'git fsck'") from None
            entries = {name: TreeEntry(mode, child) for name, mode, child in items}
            if len(entries) != len(items):
                raise Rejected("the commit has two files with the same path; run 'git fsck'")
            self._trees[object_id] = entries
            self._parents |= {entry.object_id: object_id for entry in entries.values()}
        return self._trees[object_id]

    def read_blob(self, object_id: bytes) -> bytes:
        if object_id not in self._objects and self._session.can_filter:
            self._fetch([object_id, *self._choose_prefetch(object_id)], _PREFETCH_FILTER)
        return self._get(object_id, Blob.type_num)

    def _get(self, object_id: bytes, type_number: int) -> bytes:
        if object_id not in self._objects:
            # Git does not have to store or send the empty tree.
            if object_id == self._compute_id((Tree.type_num, b"")):
                return b""
            self.failure = GitFailed("the Git server sent an incomplete commit; check its log")
            raise self.failure
        actual, content = self._objects[object_id]
        if actual != type_number:
            raise Rejected("the commit has an object of the wrong type; run 'git fsck'")
        return content

    def _choose_prefetch(self, object_id: bytes) -> list[bytes]:
        """Return the outermost small directory around a file, unless it has been fetched."""
        chosen = []
        while (object_id := self._parents.get(object_id, b"")) and self._is_small(object_id):
            chosen = [] if object_id in self._prefetched else [object_id]
        self._prefetched.update(chosen)
        return chosen

    def _is_small(self, tree: bytes) -> bool:
        pending, count = [tree], 0
        while pending:
            entries = self.list_tree(pending.pop())
            if (count := count + len(entries)) > PREFETCH_ENTRIES_LIMIT:
                return False
            pending += (entry.object_id for entry in entries.values() if S_ISDIR(entry.mode))
        return True

    def _fetch(self, wants: Sequence[bytes], blob_filter: bytes) -> None:
        if self.failure is not None:
            raise self.failure
        try:
            stream = io.BufferedReader(_ChunkStream(self._session.fetch(wants, blob_filter)))
            self._unpack(stream)
            # This consumes the end of the response.
            if stream.read(1):
                raise ValueError("data after the pack")
        except (GitFailed, BudgetExceeded) as error:
            self.failure = error
            raise
        except _CORRUPT:
            self.failure = GitFailed("the Git server sent a corrupt pack; check its log")
            raise self.failure from None

    def _unpack(self, stream: io.BufferedReader[_ChunkStream]) -> None:
        # A delta names its base by offset or by ID, and may precede it.
        by_offset: dict[int, _Object] = {}
        waiting = defaultdict[int | bytes, list[tuple[int, bytes]]](list)
        hash_function = self._session.object_format.hash_func
        for item in pack.PackStreamReader(hash_function, stream.read, stream.read1).read_objects():
            assert item.offset is not None
            self._charge(item.decomp_len or 0)
            content, base = b"".join(item.decomp_chunks), item.delta_base
            if base is None:
                if not Commit.type_num <= item.pack_type_num <= Tag.type_num:
                    raise ValueError("unknown object type")
                ready = [(item.offset, (item.pack_type_num, content))]
            else:
                key = item.offset - base if isinstance(base, int) else base.hex().encode()
                source = by_offset.get(key) if isinstance(key, int) else self._objects.get(key)
                if source is None:
                    waiting[key].append((item.offset, content))
                    continue
                ready = [(item.offset, self._apply_delta(source, content))]
            while ready:
                offset, complete = ready.pop()
                object_id = self._compute_id(complete)
                by_offset[offset] = self._objects.setdefault(object_id, complete)
                for at, delta in (*waiting.pop(offset, ()), *waiting.pop(object_id, ())):
                    ready.append((at, self._apply_delta(complete, delta)))
        if waiting:
            raise ValueError("delta without a base")

    def _apply_delta(self, base: _Object, delta: bytes) -> _Object:
        # A few bytes can describe a huge object. The header has the sizes of the base and result.
        read = io.BytesIO(delta[:20]).read
        _, (digits, _) = pack.take_msb_bytes(read), pack.take_msb_bytes(read)
        self._charge(sum((digit & 0x7F) << 7 * i for i, digit in enumerate(digits)))
        return base[0], b"".join(pack.apply_delta(base[1], delta))

    def _compute_id(self, item: _Object) -> bytes:
        digest = self._session.object_format.new_hash()
        digest.update(object_header(item[0], len(item[1])))
        digest.update(item[1])
        return digest.hexdigest().encode()

    def _charge(self, size_bytes: int) -> None:
        self._unpacked_bytes += size_bytes + _OVERHEAD_BYTES
        if self._unpacked_bytes > UNPACKED_LIMIT_BYTES:
            raise BudgetExceeded(f"unpacks to more than {UNPACKED_LIMIT_BYTES >> 20} MiB")


class _ChunkStream(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        data = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(data))
        buffer[:size], self._rest = data[:size], data[size:]
        return size
