"""Turns a project path in a volume into a shipped copy again, once no service writes to it.

This requires that the nodes report the files as they were shipped. The volume is never removed, so
whatever a task writes between that report and its exit is not lost.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import replace
from skep.domain.messages.control import MountOutcome
from skep.domain.messages.paths import FileVerdict
from skep.domain.project import contains, display
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import LocalPathState, MountKind
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.mounts.core.file_reports import Report, read_report
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_layout import Layout, Root, locate


class ReadOnlyPaths:
    """The paths of one deploy that are in volumes, but have local content to ship as a copy."""

    def __init__(self, view: View, spec: StackSpec, layout: Layout, survey: PathSurvey) -> None:
        self._layout = layout
        self._found: dict[str, tuple[Root, Report]] = {}
        for local in (local for local in spec.local_paths if local.path in layout.requested):
            root = layout.find_root(path := local.path)
            can_ship = local.state is LocalPathState.CONTENT and not local.problem
            if root is not None and root.kind is MountKind.VOLUME and can_ship:
                report = read_report(view, survey, root.source, locate(root, path), path)
                self._found[path] = root, report
        self._enclosed = {
            root: read_report(view, survey, root.source, locate(root, root.path), root.path)
            for root in layout.list_enclosed()
        }
        self._has_content = {
            local.path for local in spec.local_paths if local.state is LocalPathState.CONTENT
        }
        names = {service.name for service in spec.services}
        others = (old for name, old in layout.services.items() if name not in names)
        # This includes the mounts that a partial deploy leaves alone.
        self._in_use = {
            mount.project.path
            for service in (*spec.services, *others)
            for mount in service.task.run.mounts
            if mount.project and (mount.kind is MountKind.VOLUME or not mount.is_read_only)
        }

    def _is_in_use(self, path: str) -> bool:
        return any(contains(path, other) or contains(other, path) for other in self._in_use)

    def list_copies(self) -> set[str]:
        """Return the paths that leave their volumes."""
        reports = {path: report for path, (_, report) in self._found.items()}
        copies = self._select_unused(reports)
        # The volume of `./conf/app.yml` would hide the local file in a copy of `./conf`.
        parents = {p for p in self._has_content if p in copies or not self._layout.find_root(p)}
        return copies | self._select_unused(
            {
                root.path: report
                for root, report in self._enclosed.items()
                if all(at in parents for at in self._layout.requested if contains(at, root.path))
            }
        )

    def _select_unused(self, reports: Mapping[str, Report]) -> set[str]:
        unchanged = (path for path, report in reports.items() if is_as_shipped(report))
        return {path for path in unchanged if not self._is_in_use(path)}

    def warn_of_hidden(self, outcome: MountOutcome) -> MountOutcome:
        """Add to an outcome the volumes below its path that hide local files."""
        warnings = [
            f"{display(root.path)} stays in its volume, so local edits to it are not "
            "deployed; to deploy them, also mount it by itself"
            for root, report in self._enclosed.items()
            if root.path not in self._layout.released and contains(outcome.path, root.path)
            if outcome.path in self._has_content and _has_shipped_files(report)
        ]
        return replace(outcome, warning="; ".join(filter(None, (outcome.warning, *warnings))))

    def annotate(self, outcome: MountOutcome) -> MountOutcome:
        """Add to an outcome what `:ro` has done for its path, or would do."""
        if (path := outcome.path) not in self._found:
            return outcome
        (_, report), summary = self._found[path], outcome.summary
        if outcome.kind is MountKind.TMPFS:
            summary += ", instead of the unchanged files in its volume, which is kept"
        elif self._layout.is_writable(path) and is_as_shipped(report):
            summary += "; if it is never written to, add ':ro' so that tasks can run on any node"
        elif outcome.kind is MountKind.VOLUME and not self._is_in_use(path):
            reason = report.unknown or "it has data that was not shipped"
            if self._was_writable(path):
                warning = f"{display(path)} stays in its volume, because {reason}"
                return replace(outcome, warning="; ".join(filter(None, (warning, outcome.warning))))
        return replace(outcome, summary=summary)

    def _was_writable(self, path: str) -> bool:
        mounts = (mount for old in self._layout.services.values() for mount in old.task.run.mounts)
        return any(m.project and m.project.path == path and not m.is_read_only for m in mounts)


def _has_shipped_files(report: Report) -> bool:
    """Return whether files may have been shipped to a path that was compared with no files."""
    verdicts = (verdict for verdict in FileVerdict if verdict is not FileVerdict.KEPT)
    return bool(report.unknown) or any(map(report.find, verdicts))


def is_as_shipped(report: Report) -> bool:
    """Return whether a path is known to have no files other than the shipped ones."""
    compared = report.comparisons.values()
    return report.is_new or (bool(compared) and all(item.is_pristine for item in compared))
