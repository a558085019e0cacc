"""Selects the content for a stack's project mounts, and explains the result to the user."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from skep.domain.base import replace
from skep.domain.hostpaths import can_be_directory
from skep.domain.messages.control import MountOutcome
from skep.domain.project import display
from skep.domain.rows.objects import Secret
from skep.domain.shipping import Content, list_layers
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import (
    FileReference,
    LocalPath,
    LocalPathState,
    Mount,
    MountKind,
    TrackedFiles,
)
from skep.domain.storage import normalize_path
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition, missing_content
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.mounts.core import stored_content
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_layout import Layout, Root, locate
from skep.manager.workloads.mounts.core.stored_content import Digests

_UNAVAILABLE = {
    LocalPathState.MISSING: "does not exist, and is named like a file, so it is not replaced "
    "with an empty directory; create it, or remove the mount",
    LocalPathState.OUTSIDE: "is a link that leaves the project directory and its Git checkout, so "
    "it cannot be shipped; replace the link with its content",
    LocalPathState.UNKNOWN: "was not uploaded; upload it with the stack file, or run "
    "'skep deploy' in the project directory",
}


class Contents:
    """The content of the project paths in one deploy request.

    Methods raise CallError if content is needed but unavailable.
    """

    def __init__(
        self,
        view: View,
        spec: StackSpec,
        layout: Layout,
        survey: PathSurvey,
        *,
        is_plan: bool,
    ) -> None:
        self._survey = survey
        self._verified = dict(survey.bundles)
        self._view = view
        self._spec = spec
        self._layout = layout
        self._is_plan = is_plan
        self._locals = {local.path: local for local in spec.local_paths}
        self._selected: dict[str, Content] = {}
        self._uploads: set[str] = set()
        self._tracked_uploads: set[str] = set()

    @cached_property
    def _history(self) -> dict[tuple[MountKind, str], list[Mount]]:
        """The deployed mounts, latest first, by kind and path."""
        history: dict[tuple[MountKind, str], list[Mount]] = {}
        for mount in self._layout.iter_history():
            assert mount.project is not None
            key = mount.kind, mount.project.path
            history.setdefault(key, []).append(mount)
        return history

    def _list_stored(self, kind: MountKind, path: str) -> list[Content]:
        """Return the earlier contents of a path that still exist, latest first."""
        mounts = self._history.get((kind, path), ())
        contents = dict.fromkeys(
            tuple(replace(use, target="") for use in uses)
            for project in (mount.project for mount in mounts if mount.project)
            for _, uses in (*list_layers(project.content), ("", project.tracked_content))
            if uses or (kind is MountKind.TMPFS and not project.content)
        )
        return [uses for uses in contents if all(self._view.get(Secret, use.id) for use in uses)]

    def verify(self, content: Content) -> Digests | None:
        """Return the digests of a bundle, or None if it is missing, corrupt or forged."""
        if not (parts := stored_content.find_parts(self._view, content)):
            return None
        if (key := stored_content.identify(parts)) not in self._verified:
            self._verified[key] = stored_content.verify(parts)
        return self._verified[key]

    def _verify_claim(self, content: Content, digest: bytes) -> Digests | None:
        claim = stored_content.read_claim(stored_content.find_parts(self._view, content))
        return self.verify(content) if claim == digest else None

    def _matches(self, content: Content, local: LocalPath, kind: MountKind) -> bool:
        """Return whether a bundle has a path's content, and the attributes that `kind` keeps."""
        if (digests := self._verify_claim(content, local.digest)) is None:
            return False
        if kind is MountKind.TMPFS:
            return digests.private == local.private_digest
        return digests.seed == local.seed_digest

    def ship(self, path: str) -> tuple[bool, Content]:
        """Return whether a read-only copy is a file, and its content."""
        local = self._locals[path]
        if local.state is LocalPathState.UNKNOWN and path in self._layout.shipped:
            deployed = self._history[MountKind.TMPFS, path][0].project
            assert deployed is not None
            return deployed.is_file, deployed.content
        if local.state is LocalPathState.MISSING and can_be_directory(display(path)):
            return False, ()
        if local.state in _UNAVAILABLE:
            error = self.error(path, _UNAVAILABLE[local.state])
            raise missing_content(str(error), error.details["field"])
        if path not in self._selected:
            self._selected[path] = self.take(local, MountKind.TMPFS)
        return local.is_file, self._selected[path]

    def find_local(self, path: str) -> LocalPath:
        """Return the client's description of a path."""
        return self._locals[path]

    def find_copy(self, path: str) -> Content:
        """Return the latest content of a read-only copy that is still stored."""
        return next(iter(self._list_stored(MountKind.TMPFS, path)), ())

    def list_unselected(self) -> list[ServiceSpec]:
        """Return the services whose mounts the request has not sent, as in a partial deploy."""
        unresolved = self._layout.unresolved_path
        return [s for s in self._spec.services if not any(map(unresolved, s.task.run.mounts))]

    def take(self, local: LocalPath, kind: MountKind = MountKind.VOLUME) -> Content:
        """Return the secrets that hold the local content of a path."""
        return self._find(local.path, local, kind, lambda uses: self._matches(uses, local, kind))

    def take_tracked(self, local: LocalPath) -> Content:
        """Return the secrets that hold the files of a path that Git tracks."""
        tracked = local.tracked
        assert tracked is not None, local.path

        def matches(content: Content) -> bool:
            digests = self._verify_claim(content, tracked.digest)
            return digests is not None and digests.tracked == tracked.digest

        return self._find(local.path, tracked, MountKind.VOLUME, matches)

    def _find(
        self,
        path: str,
        files: LocalPath | TrackedFiles,
        kind: MountKind,
        matches: Callable[[Content], bool],
    ) -> Content:
        if files.problem:
            raise self.error(path, files.problem)
        if stored := next(filter(matches, self._list_stored(kind, path)), ()):
            return stored
        if not files.parts and not self._is_plan:
            raise self.error(path, "has not been uploaded; deploy the stack again")
        uploaded = tuple(FileReference(name=name) for name in files.parts)
        # Another user can replace a secret between the upload and the deploy.
        if uploaded and not matches(uploaded):
            raise self.error(path, "differs from its upload; deploy the stack again")
        if not uploaded:
            (self._uploads if isinstance(files, LocalPath) else self._tracked_uploads).add(path)
        return uploaded

    def needs_upload(self, path: str) -> bool:
        """Return whether a plan has selected content that the client has yet to upload."""
        return path in self._uploads or path in self._tracked_uploads

    def is_file(self, path: str) -> bool:
        """Return whether a path in a volume is a file. A deployed path keeps its type."""
        return self._types.get(path, self._locals[path].is_file)

    @cached_property
    def _types(self) -> dict[str, bool]:
        mounts = (mount for old in self._layout.services.values() for mount in old.task.run.mounts)
        return {mount.project.path: mount.project.is_file for mount in mounts if mount.project}

    def describe(
        self, path: str, describe_volume: Callable[[str], tuple[str, str]]
    ) -> MountOutcome:
        """Return the outcome for a path, after its content has been selected."""
        root = self._layout.find_root(path)
        kind, source = MountKind.TMPFS, ""
        if root is None:
            summary, warning = self._describe_copy(path)
        elif root.kind is MountKind.BIND:
            kind, source = root.kind, locate(root, path)
            summary, warning = self._describe_bind(path, root)
        else:
            kind, source = root.kind, root.source
            summary, warning = describe_volume(path)
        return MountOutcome(
            path=path,
            kind=kind,
            source=source,
            summary=summary,
            warning=warning and f"{display(path)} {warning}",
            needs_upload=path in self._uploads,
            needs_tracked_upload=path in self._tracked_uploads,
        )

    def _describe_copy(self, path: str) -> tuple[str, str]:
        local, is_deployed = self._locals[path], path in self._layout.shipped
        stored = self._list_stored(MountKind.TMPFS, path)
        is_changed = is_deployed and path in self._selected and stored[:1] != [self._selected[path]]
        summary = f"read-only copy, shipped to the nodes{' (changed)' if is_changed else ''}"
        if local.state is LocalPathState.MISSING:
            return summary, "does not exist, so its tasks get an empty read-only directory"
        if is_changed and local.state is LocalPathState.EMPTY:
            return summary, "is now empty, so its tasks get an empty directory"
        if local.state is LocalPathState.UNKNOWN and stored:
            parts = stored_content.find_parts(self._view, stored[0])
            if owner := next((part.owner for part in parts if part.owner), ""):
                return summary, f"was not uploaded, so it keeps the content from deployer {owner}"
        return summary, ""

    def _describe_bind(self, path: str, root: Root) -> tuple[str, str]:
        local, source = self._locals[path], locate(root, path)
        summary = f"host path {source}, used in place"
        # A laptop, or another node, can have a checkout at the same path.
        nodes = self._layout.list_homes(root) or self._survey.statuses
        found = {self._survey.status(node, normalize_path(source)).identity for node in nodes}
        if local.state is LocalPathState.CONTENT and local.identity not in found - {""}:
            return summary, (
                f"is used in place at {source} on its node, which Skep never writes to, so local "
                "edits are not deployed; change the files there, or rename the path to ship it"
            )
        return summary, ""

    def _find_user(self, path: str) -> tuple[int, int]:
        """Return the service index and mount index of a path, preferring a writable mount."""
        return min(
            (mount.is_read_only, service_index, index)
            for service_index, service in enumerate(self._spec.services)
            for index, mount in enumerate(service.task.run.mounts)
            if self._layout.unresolved_path(mount) == path
        )[1:]

    def error(self, path: str, problem: str, *, is_named: bool = False) -> CallError:
        """Return the error for a path. With `is_named`, the problem has its own subject."""
        field = "spec.services[{}].task.run.mounts[{}]".format(*self._find_user(path))
        subject = "" if is_named else f"{display(path)} "
        return failed_precondition(f"{field}: {subject}{problem}", field)
