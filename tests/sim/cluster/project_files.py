"""The project files in a simulated volume, which has one mount without subdirectories."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from skep.domain import shipping, three_way
from skep.domain.messages.paths import FileComparison, FileGroup, FileQuery, FileVerdict, MountState
from skep.domain.rows.shipments import Shipment
from skep.domain.spec.storage import ProjectMount
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters.project import list_entries


@dataclass
class SimProjectFiles:
    """A `skep.domain.three_way.Tree`, with its record of what was shipped."""

    files: dict[bytes, bytes] = field(default_factory=dict)
    shipped: dict[bytes, shipping.ShippedFile] = field(default_factory=dict)
    written_at_ns: int = 0

    def read(self, path: bytes) -> bytes:
        data = self.files.get(path)
        return three_way.MISSING if data is None else shipping.hash_file(data, is_link=False)

    def list_files(self, path: bytes) -> Iterator[bytes]:
        return iter(self.files)

    def list_journals(self, path: bytes) -> list[bytes]:
        return []


@dataclass
class SimShippedFiles:
    """Implements `skep.worker.volumes.shipper.ShippedFiles` for a project in Git."""

    find: Callable[[str], SimProjectFiles | None]
    dependencies: Dependencies

    async def compare(self, query: FileQuery) -> FileComparison:
        if (tree := self.find(query.volume)) is None:
            return FileComparison(state=MountState.MISSING)
        local, rules = shipping.unpack_manifest(query.manifest), three_way.Rules(query.choices)
        differences = three_way.compare(tree.shipped, local, tree, rules)
        groups = tuple(
            FileGroup(verdict=verdict, count=len(paths), names=tuple(map(bytes.decode, paths)))
            for verdict in FileVerdict
            if (paths := differences.select(verdict))
        )
        at_ns = tree.written_at_ns
        found = {path: tree.read(path) for path in tree.files}
        is_pristine = found == {path: file.digest for path, file in tree.shipped.items()}
        return FileComparison(
            state=MountState.RECORDED, is_pristine=is_pristine, written_at_ns=at_ns, groups=groups
        )

    async def write(self, project: ProjectMount, shipment: Shipment) -> Sequence[bytes]:
        tree = self.find(shipment.volume)
        if tree is None or tree.written_at_ns >= shipment.at_ns:
            return ()
        entries = list_entries(project, self.dependencies.files)
        if not (tree.written_at_ns or tree.files):
            tree.shipped = shipping.build_manifest(entries)
            tree.files = {e.path: e.data for e in entries if e.path in tree.shipped}
        local, rules = shipping.select_files(entries, shipment), three_way.Rules(shipment.choices)
        differences = three_way.compare(tree.shipped, local, tree, rules)
        conflicts = differences.select(FileVerdict.CONFLICT)
        if conflicts and not shipment.is_rollback:
            return conflicts
        tree.files |= {e.path: e.data for e in entries if e.path in differences.writes}
        for path in differences.writes:
            if differences.records[path] is None:
                del tree.files[path], tree.shipped[path]
        tree.shipped |= {path: file for path, file in differences.records.items() if file}
        tree.written_at_ns = shipment.at_ns
        return conflicts
