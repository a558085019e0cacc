"""Has the nodes compare project files before a deploy or a rollback, and acts on their reports.

A conflict stops the request before it changes anything, and so does a change to files that a node
has not compared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from skep.domain import bundles, sqlite
from skep.domain.base import NodeId, replace
from skep.domain.checks.project import check_choices
from skep.domain.messages.control import MountOutcome
from skep.domain.messages.paths import FileComparison, FileGroup, FileQuery, FileVerdict, MountState
from skep.domain.project import below, can_seed_volumes, contains, display, lineage
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Secret, Volume
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.shipments import ALL_FILES, FileChoices, Shipment
from skep.domain.shipping import (
    CHOICES_LIMIT,
    MANIFEST_LIMIT_BYTES,
    Content,
    build_manifest,
    covers,
    find_shipment,
    knows_files,
    merge_layers,
    pack_manifest,
    unpack_manifest,
)
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.spec.storage import LocalPath, Mount, MountKind, ProjectMount, content_of
from skep.explain import shipping as explain
from skep.explain.text import short_id
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.services import shipments
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.authorization.core.permissions import limited_user
from skep.manager.workloads.mounts.core import stored_content
from skep.manager.workloads.mounts.core.path_survey import PathSurvey, is_given_up
from skep.manager.workloads.mounts.core.project_layout import Layout, locate
from skep.manager.workloads.resources.core import volumes

_READING = (OperationKind.BACKUP, OperationKind.EXPORT)
# Keeps a time that a node reports from overflowing.
_LATEST_NS = 2**62


class PathQuery(NamedTuple):
    """A comparison of one project path."""

    path: str
    volume: Volume
    query: FileQuery
    restored: ProjectMount | None = None
    """For a rollback, the mount whose files `with_manifest` has to list."""


def list_holders(view: View, volume: Volume) -> list[NodeId]:
    """Return the nodes with a copy of a volume that tasks use, or may use again."""
    ids = dict.fromkeys(place.node_id for place in volume.ledger.usable)
    nodes = [(id_, view.get(Node, id_)) for id_ in ids]
    # A global service keeps running on its other nodes.
    return [id_ for id_, node in nodes if node and not is_given_up(node)] or list(ids)


def narrow_choices(choices: FileChoices, path: str) -> FileChoices:
    """Return the choices of a request that apply to a mount, with paths that are relative to it."""
    chosen = (*choices.use_local, *choices.use_node)
    nearest = next((at for at in lineage(path) if at in chosen), None)

    def narrow(paths: tuple[str, ...]) -> tuple[str, ...]:
        inside = (below(path, at) for at in paths if at != path and contains(path, at))
        return tuple(sorted({*inside, *(("",) if nearest in paths else ())}))

    return FileChoices(use_local=narrow(choices.use_local), use_node=narrow(choices.use_node))


def select_untracked(choices: FileChoices, paths: Iterable[LocalPath]) -> FileChoices:
    """Return the chosen paths that are in a mount, and at or below which Git tracks nothing.

    A SQLite database brings its WAL along. Raises Rejected if a manifest is corrupt.
    """
    selected = set()
    for local in (local for local in paths if local.tracked is not None):
        chosen = [at for at in choices.use_local[:CHOICES_LIMIT] if contains(local.path, at)]
        files = unpack_manifest(local.manifest) if chosen else {}
        # A file without a digest is tracked, but not checked out.
        tracked = [path for path, file in files.items() if file.is_tracked or not file.digest]
        for at in chosen:
            name = below(local.path, at).encode()
            if not any(covers(name, path) for path in tracked):
                selected.add(at)
                if name + sqlite.WAL in files:
                    selected.add(at + sqlite.WAL.decode())
    return FileChoices(use_local=tuple(sorted(selected)))


def query_deploy(view: View, spec: StackSpec, choices: FileChoices) -> Iterator[PathQuery]:
    """Yield a query for each of a deploy's local paths that is in a volume, or encloses one."""
    layout, copied = Layout(view, spec), select_untracked(choices, spec.local_paths)
    for local in (local for local in spec.local_paths if local.path in layout.requested):
        root = layout.find_root(local.path)
        is_volume = root is not None and root.kind is MountKind.VOLUME
        volume = view.named(Volume, root.source) if root and is_volume else None
        if root and volume and volume.stack == spec.name:
            query = FileQuery(
                volume=volume.name,
                subpath=locate(root, local.path),
                manifest=local.manifest[:MANIFEST_LIMIT_BYTES],
                choices=narrow_choices(choices, local.path),
                is_outside_git=local.tracked is None,
                copied_paths=narrow_choices(copied, local.path).use_local,
            )
            yield PathQuery(local.path, volume, query)
    for root in layout.list_enclosed():
        if (volume := view.named(Volume, root.source)) is not None:
            query = FileQuery(volume=volume.name, subpath=locate(root, root.path), scopes=ALL_FILES)
            yield PathQuery(root.path, volume, query)


def query_rollback(
    view: View, stack: str, specs: Iterable[ServiceSpec], choices: FileChoices
) -> Iterator[PathQuery]:
    """Yield a query for each mount that a rollback of a stack's services would change."""
    for mount in _list_restored(view, specs):
        volume, project = view.named(Volume, mount.source), mount.project
        assert volume is not None, mount
        assert project is not None, mount
        parts = (view.get(Secret, use.id) for use in content_of((mount,)))
        if volume.stack == stack and all(part and part.stack == stack for part in parts):
            query = FileQuery(
                volume=volume.name,
                subpath=mount.subpath,
                scopes=shipments.describe(view, mount, is_rollback=False).scopes,
                choices=narrow_choices(choices, project.path),
                is_tracked_only=True,
            )
            yield PathQuery(project.path, volume, query, project)


def _list_restored(view: View, specs: Iterable[ServiceSpec]) -> list[Mount]:
    """Return the mounts whose files a rollback to these specs would change."""
    return [
        mount
        for mount in shipments.list_mounts(specs)
        if mount.project
        and knows_files(mount.project)
        and shipments.find_current(view, mount) is None
        if (volume := view.named(Volume, mount.source)) and volume.project_path
    ]


def with_manifest(view: View, item: PathQuery) -> FileQuery:
    """Return a query with the files that a rollback restores. Raises Rejected if they are gone."""
    if item.restored is None:
        return item.query
    return replace(item.query, manifest=_list_files(view, item.restored))


def with_record(view: View, item: PathQuery, query: FileQuery) -> FileQuery:
    """Return a query with the files that were last shipped, as far as they are still stored."""
    shipment = shipments.find_latest(item.volume, query.subpath)
    layout = Layout(view, StackSpec(name=item.volume.stack))
    project = None if shipment is None else find_shipped(view, layout, shipment)
    record = b"" if project is None else _list_files(view, project)
    return replace(query, record=record, recorded_at_ns=shipment.at_ns if shipment else 0)


def find_shipped(view: View, layout: Layout, shipment: Shipment) -> ProjectMount | None:
    """Return the mount that has the files of a shipment, if the stack still stores them."""
    for mount in layout.iter_history():
        if find_shipment((shipment,), mount):
            is_stored = all(view.get(Secret, use.id) for use in content_of((mount,)))
            return mount.project if is_stored else None
    return None


def _list_files(view: View, project: ProjectMount) -> bytes:
    def unpack(content: Content) -> list[bundles.Entry]:
        parts = stored_content.find_parts(view, content)
        return bundles.unpack(b"".join(part.spec.data for part in parts))

    return pack_manifest(build_manifest(merge_layers(project, unpack)))


@dataclass(frozen=True)
class Report:
    """What the nodes that have a volume report about one of its project paths."""

    comparisons: Mapping[NodeId, FileComparison] = field(default_factory=dict)
    unknown: str = ""
    """Why the files are not known, if some node has not compared them."""
    is_new: bool = False
    """Whether no task has had the path yet, so that this is its first deploy. There are then
    comparisons only if its volume is not new.
    """

    def list_groups(self, *verdicts: FileVerdict) -> list[FileGroup]:
        """Return the files with these verdicts on all nodes."""
        groups = (group for item in self.comparisons.values() for group in item.groups)
        return [group for group in groups if group.verdict in verdicts]

    def find(self, verdict: FileVerdict) -> FileGroup | None:
        """Return the files with a verdict on the node that has the most of them, if any."""
        return max(self.list_groups(verdict), key=lambda group: group.count, default=None)

    @property
    def restored(self) -> FileGroup | None:
        """The files that differ from the release because of a restore, on any one node."""
        return next((item.restored for item in self.comparisons.values() if item.restored), None)

    @property
    def has_writes(self) -> bool:
        """Whether a node would write or delete a file."""
        return bool(self.list_groups(FileVerdict.DEPLOYED, FileVerdict.OVERWRITTEN))

    def describe_stop(self, path: str, *, is_in_git: bool = False) -> str:
        """Return why the files need a choice, or "" if they do not."""
        verdicts = (FileVerdict.CONFLICT, FileVerdict.ABSENT) if is_in_git else FileVerdict
        return explain.describe_stop(path, filter(None, map(self.find, verdicts)))

    def describe(self, path: str) -> str:
        """Return what becomes of the files that differ."""
        return explain.describe_groups(path, filter(None, map(self.find, FileVerdict)))


@dataclass(frozen=True)
class Delivery:
    """How a request ships one project path."""

    shipment: Shipment
    report: Report = field(default_factory=Report)


def read_report(view: View, survey: PathSurvey, name: str, subpath: str, path: str) -> Report:
    """Combine the comparisons of the project path at `subpath` in the volume `name`."""
    volume = view.named(Volume, name)
    if volume is None or not (volume.ledger.current or volume.ledger.former):
        return Report(is_new=True)
    holders = list_holders(view, volume)
    by_node = {id_: survey.comparisons.get((id_, name, path), FileComparison()) for id_ in holders}
    if reason := _find_obstacle(view, volume):
        return Report(unknown=reason)
    copies = [copy for copy in (*volume.ledger.held, *volume.ledger.unknown) if copy.is_confirmed]
    is_used = volume.is_moved or any(copy.starts for copy in copies)
    is_shipped = any(shipment.subpath == subpath for shipment in volume.shipments)
    new_states = (
        *(() if is_used and is_shipped else (MountState.NEW,)),
        *(() if copies else (MountState.MISSING,)),
    )
    if all(comparison.state in new_states for comparison in by_node.values()):
        return Report(by_node if is_used else {}, is_new=True)
    for node_id, comparison in by_node.items():
        is_empty = comparison.state is MountState.MISSING and not volume.ledger.confirmed_on(
            node_id
        )
        if comparison.state not in (MountState.NEW, MountState.RECORDED) and not is_empty:
            return Report(unknown=_explain_unknown(view, node_id, comparison))
    return Report(by_node)


def _find_obstacle(view: View, volume: Volume) -> str:
    if volume.ledger.losses or not volume.ledger.usable:
        return f"no node has volume {volume.display_name}; see 'skep volume ls'"
    lock = volume.lock
    operation = None if lock is None else view.get(Operation, lock.operation_id)
    if lock is not None and (operation is None or operation.kind not in _READING):
        return f"volume {volume.display_name} is being {lock.activity}; try again after that"
    return ""


def _explain_unknown(view: View, node_id: NodeId, comparison: FileComparison) -> str:
    name, node = node_name(view, node_id), view.get(Node, node_id)
    if node is not None and not can_seed_volumes(node.description.attributes):
        return f"the agent of node {name} does not run as root; mount the path with ':ro'"
    if comparison.state is MountState.MISSING:
        return f"node {name} does not have its volume; see 'skep volume ls'"
    return f"node {name} did not report on its files; make sure that it is ready, and try again"


def check_chosen_paths(choices: FileChoices, specs: Iterable[ServiceSpec]) -> None:
    """Raise Rejected or CallError unless each choice is about a project path in a volume."""
    check_choices(choices)
    paths = [mount.project.path for mount in shipments.list_mounts(specs) if mount.project]
    for chosen in (*choices.use_local, *choices.use_node):
        if not any(contains(path, chosen) or contains(chosen, path) for path in paths):
            mounts = ", ".join(map(display, sorted(paths)[:20])) or "none"
            raise failed_precondition(
                f"{display(chosen)} is not in a relative mount that is stored in a volume; paths "
                f"are relative to the project directory, and these mounts are: {mounts}",
                "choices",
            )


def check_rollback(
    view: View, specs: Iterable[ServiceSpec], choices: FileChoices, survey: PathSurvey
) -> dict[tuple[str, str], Delivery]:
    """Return how a manual rollback to these specs ships files, by volume and subpath.

    Raises:
        CallError: A file has changed on the node too, or a node has not compared its files.
    """
    deliveries = {}
    for mount in _list_restored(view, specs):
        assert mount.project is not None
        path, chosen = mount.project.path, narrow_choices(choices, mount.project.path)
        report = read_report(view, survey, mount.source, mount.subpath, path)
        problem = report.describe_stop(path)
        if report.unknown and chosen != FileChoices(use_node=("",)):
            problem = f"{display(path)} {explain.describe_unknown(path, report.unknown)}"
        if problem:
            rejections.reject(view, failed_precondition(problem))
        shipment = shipments.describe(view, mount, is_rollback=True)
        shipment = replace(shipment, choices=chosen, is_manual=True)
        deliveries[mount.source, mount.subpath] = Delivery(shipment, report)
    return deliveries


def describe_rollback(
    specs: Iterable[ServiceSpec], deliveries: Mapping[tuple[str, str], Delivery]
) -> tuple[MountOutcome, ...]:
    """Return what a rollback does to the files of each path."""
    outcomes = []
    for mount in shipments.list_mounts(specs):
        if mount.project and (delivery := deliveries.get((mount.source, mount.subpath))):
            path, groups = mount.project.path, filter(None, map(delivery.report.find, FileVerdict))
            if summary := explain.describe_groups(path, groups, is_rollback=True):
                outcomes.append(
                    MountOutcome(
                        path=path, kind=MountKind.VOLUME, source=mount.source, summary=summary
                    )
                )
    return tuple(outcomes)


def deliver(
    tx: Transaction,
    specs: Iterable[ServiceSpec],
    deliveries: Mapping[tuple[str, str], Delivery],
    new_id: Callable[[], str],
) -> dict[str, str]:
    """Record the shipments of a request, and return the ID of each volume's new retained copy.

    Call this once the secrets of `specs` have their IDs, and before the services are written.

    Raises:
        CallError: The data that would be overwritten cannot be retained.
    """
    retained_ids: dict[str, str] = {}
    # A node skips the files that a later shipment has covered, so ancestors come first.
    for mount in sorted(shipments.list_mounts(specs), key=lambda mount: mount.subpath):
        if (delivery := deliveries.get((mount.source, mount.subpath))) is None:
            continue
        shipment, report = delivery.shipment, delivery.report
        is_chosen = report.find(FileVerdict.OVERWRITTEN) or report.find(FileVerdict.DECLINED)
        if shipments.find_current(tx, mount) is not None and not is_chosen:
            continue
        if nodes := _list_overwritten(report):
            copy_id = retained_ids[mount.source] = retained_ids.get(mount.source) or new_id()
            _expect_retained(tx, mount, nodes, copy_id)
            shipment = replace(shipment, retained_id=copy_id)
        # After a restore of the cluster, a node may have written shipments that no row knows.
        written = max((item.written_at_ns for item in report.comparisons.values()), default=0)
        shipments.ship(tx, mount, replace(shipment, at_ns=min(written, _LATEST_NS) + 1))
    return retained_ids


def _list_overwritten(report: Report) -> list[NodeId]:
    return [
        node_id
        for node_id, comparison in report.comparisons.items()
        if any(group.verdict is FileVerdict.OVERWRITTEN for group in comparison.groups)
    ]


def _expect_retained(tx: Transaction, mount: Mount, nodes: Sequence[NodeId], copy_id: str) -> None:
    """Record the copies that nodes make before they overwrite files."""
    volume = tx.named(Volume, mount.source)
    assert volume is not None, mount.source
    if reason := volumes.why_cannot_retain(volume, can_discard=False):
        raise failed_precondition(reason)
    if (user := limited_user(tx, tx.caller)) is not None:
        volumes.check_retained_quota(tx, user, can_discard=False)
    known = {copy.node_id for copy in volume.ledger.retained if copy.id == copy_id}
    template = RetainedCopy(
        id=copy_id,
        node_id=nodes[0],
        engine=DOCKER,
        retained_at_ns=tx.now_ns,
        restriction=restriction_of_volume(tx, volume),
    )
    template = volumes.set_expiry(template, tx.now_ns, expires=True)
    copies = (replace(template, node_id=node_id) for node_id in nodes if node_id not in known)
    tx.update(ledger.set_retained(volume, (*volume.ledger.retained, *copies)))


def with_retained_notes(
    view: View, outcomes: Iterable[MountOutcome], retained_ids: Mapping[str, str], *, is_plan: bool
) -> tuple[MountOutcome, ...]:
    """Say in the first outcome of each volume where its overwritten data is retained."""
    remaining, result = dict(retained_ids), []
    for outcome in outcomes:
        if copy_id := remaining.pop(outcome.source, ""):
            note = "the node retains a copy of the volume first"
            command = f"skep backup restore {outcome.source} --retained {short_id(copy_id)}"
            note += "" if is_plan else f"; to restore it: {command}"
            outcome = replace(outcome, summary=f"{outcome.summary}; {display_volumes(view, note)}")
        result.append(outcome)
    return tuple(result)
