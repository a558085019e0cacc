"""Selects the files that a deploy ships to the project paths that are in volumes.

A new volume is seeded with everything. After that, a checkout ships the files that Git tracks, and
copies an untracked path only if a choice names it. Outside Git, it ships everything or nothing,
depending on what the nodes report. See `skep.domain.shipping` for how a mount holds the result.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field

from skep.domain.base import replace
from skep.domain.bundles import EMPTY_DIGEST
from skep.domain.messages.paths import FileVerdict, MountState
from skep.domain.project import can_provide, can_seed_volumes, display, display_volume
from skep.domain.rows.nodes import Node, has_engine
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.shipments import ALL_FILES, FileChoices, Shipment
from skep.domain.shipping import covers, list_layers, unpack_manifest
from skep.domain.spec.service import DOCKER, StackSpec
from skep.domain.spec.storage import LocalPath, LocalPathState, MountKind, ProjectMount
from skep.explain import shipping as explain
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.services import shipments
from skep.manager.workloads.mounts.core.file_queries import (
    find_shipped,
    narrow_choices,
    select_untracked,
)
from skep.manager.workloads.mounts.core.file_reports import Delivery, Report, read_report
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_content import Contents
from skep.manager.workloads.mounts.core.project_layout import Layout, Root, locate

_KEEP_ALL = FileChoices(use_node=("",))


@dataclass
class Selection:
    """The files for one project path, and how they get there."""

    root: Root
    project: ProjectMount
    """The result. At first, it has the files that were last shipped."""
    previous: Shipment | None
    choices: FileChoices
    report: Report
    scopes: tuple[str, ...] = ()
    copied_paths: tuple[str, ...] = ()
    warnings: list[str] = field(default_factory=list)

    @property
    def delivery(self) -> Delivery:
        """The shipment to record."""
        shipment = Shipment(volume=self.root.source, scopes=self.scopes, choices=self.choices)
        return Delivery(replace(shipment, copied_paths=self.copied_paths), self.report)


class VolumeFiles:
    """The files of the project paths in one deploy request.

    Methods raise CallError if files are needed but unavailable, or need a choice.
    """

    def __init__(
        self,
        view: View,
        layout: Layout,
        contents: Contents,
        survey: PathSurvey,
        choices: FileChoices,
    ) -> None:
        self.selections: dict[str, Selection] = {}
        self._view = view
        self._layout = layout
        self._contents = contents
        self._survey = survey
        self._choices = choices
        self._copied = select_untracked(choices, map(contents.find_local, layout.requested))

    def select(self, root: Root, path: str, *, is_file: bool) -> ProjectMount:
        """Return the mount of a path in a root's volume, with the files to deploy."""
        if path not in self.selections:
            selection = self.selections[path] = self._start(root, path, is_file=is_file)
            if path in self._layout.requested:
                with rejections.attempt(self._view):
                    self._choose(selection, self._contents.find_local(path))
                if selection.report.is_new and path == root.path:
                    is_unseeded = not (selection.project.content or is_file)
                    selection.project = replace(selection.project, is_unseeded=is_unseeded)
        return self.selections[path].project

    def _start(self, root: Root, path: str, *, is_file: bool) -> Selection:
        volume, subpath = self._view.named(Volume, root.source), locate(root, path)
        previous, project = shipments.find_latest(volume, subpath), ProjectMount(path=path)
        if previous is not None:
            project = find_shipped(self._view, self._layout, previous) or project
        elif volume is None and path in self._layout.shipped:
            project = replace(project, content=self._contents.find_copy(path))
        project = replace(project, path=path, root=root.path, is_file=is_file, is_implied=False)
        report = read_report(self._view, self._survey, root.source, subpath, path)
        return Selection(root, project, previous, narrow_choices(self._choices, path), report)

    def _choose(self, selection: Selection, local: LocalPath) -> None:
        before, report = selection.project, selection.report
        if not self._is_usable(selection, local):
            selection.report = Report(is_new=report.is_new)
            return
        # Only a new volume gets untracked files, but a task cannot start without a mounted file.
        if report.is_new and report.comparisons and local.tracked and not before.is_file:
            report = selection.report = Report(report.comparisons)
        if report.is_new:
            self._seed(selection, local)
        elif report.unknown and selection.choices == _KEEP_ALL:
            return
        elif local.tracked is None:
            self._update_outside_git(selection, local)
        else:
            self._update_in_git(selection, local)
        is_uploading = self._contents.needs_upload(local.path)
        if report.unknown and (
            is_uploading or selection.project != before or selection.choices.use_local
        ):
            problem = explain.describe_unknown(local.path, report.unknown)
            raise self._contents.error(local.path, problem)
        has_files = (
            local.state is LocalPathState.CONTENT or before.content or before.tracked_content
        )
        if report.unknown and has_files:
            selection.warnings.append(f"was not compared, because {report.unknown}")
        if restored := selection.report.restored:
            selection.warnings.append(explain.describe_restored(local.path, restored))
        # A plan has no secrets for new content, but must show that the tasks are replaced.
        if is_uploading or (selection.project == before and self._rewrites_files(selection)):
            selection.project = replace(selection.project, rewrites=before.rewrites + 1)

    def _rewrites_files(self, selection: Selection) -> bool:
        """Return whether nodes would write files, and not merely have yet to finish a shipment."""
        at_ns = 0 if selection.previous is None else selection.previous.at_ns
        comparisons = selection.report.comparisons.values()
        return selection.report.has_writes and any(c.written_at_ns >= at_ns for c in comparisons)

    def _is_usable(self, selection: Selection, local: LocalPath) -> bool:
        """Return whether the local path can stand for the mount. Otherwise, its files stay."""
        project, is_new = selection.project, selection.report.is_new
        if local.state is LocalPathState.UNKNOWN and is_new and not project.content:
            selection.warnings.append("was not uploaded, so it starts as an empty directory")
        if local.state in (LocalPathState.UNKNOWN, LocalPathState.OUTSIDE):
            return False
        if local.state is LocalPathState.MISSING and not project.is_file:
            return not is_new
        if local.is_file == project.is_file and local.state is not LocalPathState.MISSING:
            return True
        # Compose creates a directory in place of a missing file.
        if local.state is not LocalPathState.CONTENT:
            selection.warnings.append("is not a file here, so the deployed file stays as it is")
        elif selection.choices != _KEEP_ALL:
            problem = explain.describe_other_type(
                display_volume(selection.root.source, selection.root.path), is_file=local.is_file
            )
            raise self._contents.error(local.path, problem)
        return False

    def _seed(self, selection: Selection, local: LocalPath) -> None:
        project = selection.project = replace(selection.project, content=(), tracked_content=())
        if "" in selection.choices.use_node:
            if local.tracked is not None:
                self._select_tracked(selection, local)
        elif local.problem and local.tracked is not None:
            raise self._contents.error(local.path, explain.describe_unseeded(local))
        elif local.state is not LocalPathState.EMPTY or _can_seed(self._view):
            selection.project = replace(project, content=self._contents.take(local))
        if local.tracked is None and not local.has_git_failed:
            selection.scopes = ALL_FILES
        # The choices were about an empty volume.
        selection.report, selection.choices = Report(is_new=True), FileChoices()

    def _update_in_git(self, selection: Selection, local: LocalPath) -> None:
        self._stop_for_choice(selection, local)
        self._keep_formerly_tracked(selection, local)
        report, copied = selection.report, narrow_choices(self._copied, local.path).use_local
        if copied:
            self._check_copied(selection, local, copied)
        if copied and any(item.writes_untracked for item in report.comparisons.values()):
            selection.copied_paths = copied
            self._select_all(selection, local)
        else:
            self._select_tracked(selection, local)
        if local.problem and "" not in selection.choices.use_node:
            selection.warnings.append(explain.SKIPPED)
        if untracked := report.find(FileVerdict.UNTRACKED):
            selection.warnings.append(explain.describe_untracked(local.path, untracked))

    def _keep_formerly_tracked(self, selection: Selection, local: LocalPath) -> None:
        """Leave to the application the files that exist locally, but that Git no longer tracks.

        A node would take them for deleted, so the shipment has to name them.
        """
        report, kept = selection.report, set(selection.choices.use_node)
        for group in report.list_groups(FileVerdict.UNDECIDED):
            if not explain.can_choose(group):
                deployed = report.find(FileVerdict.DEPLOYED)
                problem = explain.describe_formerly_tracked(local.path, group, deployed)
                raise self._contents.error(local.path, problem)
            kept.update(group.names)
        selection.choices = replace(selection.choices, use_node=tuple(sorted(kept)))

    def _check_copied(self, selection: Selection, local: LocalPath, copied: Sequence[str]) -> None:
        """Reject the untracked paths that cannot be copied, and warn of those without files."""
        comparisons, files = selection.report.comparisons, unpack_manifest(local.manifest)
        # A path can also have been chosen to delete files that Git used to track.
        groups = (group for item in comparisons.values() for group in item.groups)
        compared = [name.encode() for group in groups for name in group.names]
        for name in copied:
            is_below = functools.partial(covers, name.encode())
            if any(map(is_below, files)):
                for node_id, item in comparisons.items():
                    if item.is_known and not item.can_copy:
                        problem = explain.describe_outdated(node_name(self._view, node_id))
                        raise self._contents.error(local.path, problem)
            elif not any(map(is_below, compared)):
                if local.problem:
                    raise self._contents.error(local.path, explain.describe_unchosen(local))
                selection.warnings.append(explain.describe_uncopied(local.path, name))

    def _select_all(self, selection: Selection, local: LocalPath) -> None:
        if local.state is LocalPathState.MISSING:
            raise self._contents.error(local.path, explain.describe_missing(local.path))
        content = self._contents.take(local)
        selection.project = replace(selection.project, content=content, tracked_content=())

    def _select_tracked(self, selection: Selection, local: LocalPath) -> None:
        project, tracked = selection.project, local.tracked
        assert tracked is not None, local.path
        if project.is_file and tracked.digest == EMPTY_DIGEST:
            return  # Git does not track the file.
        seed = self._contents.verify(dict(list_layers(project.content)).get("", ()))
        if seed is not None:
            is_needed = tracked.digest != seed.tracked
        else:
            # Without any content, a mount could not tell a node to delete the last files.
            has_deletions = bool(project.tracked_content) or selection.report.has_writes
            is_needed = tracked.digest != EMPTY_DIGEST or has_deletions
        content = self._contents.take_tracked(local) if is_needed else ()
        selection.project = replace(project, tracked_content=content)

    def _update_outside_git(self, selection: Selection, local: LocalPath) -> None:
        project, report = selection.project, selection.report
        if selection.choices == _KEEP_ALL and not project.is_file:
            # The directory may be a developer's database, which must not even be uploaded.
            selection.report, selection.choices = Report(), FileChoices()
            return
        is_changed = local.problem or report.has_writes or report.describe_stop(local.path)
        if local.has_git_failed and is_changed:
            raise self._contents.error(local.path, explain.describe_git_failure(local.path))
        if local.has_git_failed:
            return
        if local.problem:
            raise self._contents.error(local.path, explain.describe_uncompared(local))
        layers = dict(list_layers(project.content))
        seed = self._contents.verify(layers.pop("", ()))
        is_same = seed is not None and seed.content == local.digest
        is_same = is_same and not (layers or project.tracked_content)
        states = {comparison.state for comparison in report.comparisons.values()}
        if is_same and states == {MountState.NEW}:
            selection.report = Report()  # The next task seeds the volume again.
            return
        self._stop_for_choice(selection, local)
        if not is_same and local.state is not LocalPathState.CONTENT and not report.has_writes:
            had_files = project.tracked_content or (seed and seed.content != EMPTY_DIGEST)
            if not (had_files and report.unknown):
                return
        selection.scopes = ALL_FILES
        if not is_same:
            self._select_all(selection, local)

    def _stop_for_choice(self, selection: Selection, local: LocalPath) -> None:
        if problem := selection.report.describe_stop(local.path, is_in_git=bool(local.tracked)):
            raise self._contents.error(local.path, problem, is_named=True)

    def describe(self, path: str) -> tuple[str, str]:
        """Return the summary and the warning for a path, after its files have been selected."""
        selection, local = self.selections[path], self._contents.find_local(path)
        root, project = selection.root, selection.project
        summary = f"volume {display_volume(root.source, root.path)}"
        if path != root.path:
            summary = f"{locate(root, path)} in {summary}, shared with {display(root.path)}"
        if not selection.report.is_new:
            details = selection.report.describe(path)
            summary += f": {details}" if details else ", which keeps its data"
        elif local.state is LocalPathState.CONTENT and not selection.warnings:
            what = "the files that Git tracks" if project.tracked_content else "the local content"
            is_seeded = (
                project.content or project.tracked_content or self._contents.needs_upload(path)
            )
            summary += f", seeded with {what}" if is_seeded else ", initially empty"
        elif project.content and local.state is not LocalPathState.EMPTY:
            summary += ", seeded with the content of an earlier deploy"
        else:
            summary += ", initially empty"
        is_new_volume = selection.report.is_new and path == root.path
        warnings = selection.warnings + self._warn_of_other_services(selection)
        return f"new {summary}" if is_new_volume else summary, "; it also ".join(warnings)

    def _warn_of_other_services(self, selection: Selection) -> list[str]:
        """Name the services that a partial deploy does not restart, although their files change."""
        subpath = locate(selection.root, selection.project.path)
        names = sorted(
            spec.name
            for spec in self._contents.list_unselected()
            if any(
                mount.kind is MountKind.VOLUME
                and (mount.source, mount.subpath) == (selection.root.source, subpath)
                for mount in spec.task.run.mounts
            )
        )
        is_affected = names and selection.report.has_writes
        return [f"changes for {', '.join(names)} too, without a restart"] if is_affected else []


def _can_seed(view: View) -> bool:
    """Return whether a node can seed volumes, or may do so because none has joined yet."""
    nodes = _list_nodes(view)
    return not nodes or any(can_seed_volumes(node.description.attributes) for node in nodes)


def check_support(view: View, spec: StackSpec) -> None:
    """Raise CallError if the cluster has container nodes, but none can provide a new mount.

    Its tasks would otherwise wait forever.
    """
    nodes = _list_nodes(view)
    for number, service in enumerate(spec.services if nodes else ()):
        old = view.named(Service, service.name)
        for mount in service.task.run.mounts:
            if mount.project is None or (old is not None and mount in old.spec.task.run.mounts):
                continue
            if not any(can_provide(node.description.attributes, mount) for node in nodes):
                field = f"spec.services[{number}].task.run.mounts"
                rejections.reject(
                    view,
                    failed_precondition(
                        f"{field}: no node can provide {display(mount.project.path)}, because "
                        "seeding a volume requires an agent that runs as root; use a named volume "
                        "or an absolute path",
                        field,
                    ),
                )


def _list_nodes(view: View) -> list[Node]:
    return [node for node in view.all(Node) if has_engine(node, DOCKER)]
