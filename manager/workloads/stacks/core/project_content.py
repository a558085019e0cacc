"""Selects the content for a stack's project mounts, and explains the result to the user."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from skep.domain.hostpaths import can_be_directory
from skep.domain.messages.control import MountOutcome
from skep.domain.project import display
from skep.domain.rows.objects import Secret, Volume
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import FileReference, LocalPath, LocalPathState, Mount, MountKind
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.stacks.core import stored_content
from skep.manager.workloads.stacks.core.project_layout import Layout, Root, locate
from skep.manager.workloads.stacks.core.project_support import can_seed
from skep.manager.workloads.stacks.core.stored_content import Digests, PartIds

Content = tuple[FileReference, ...]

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

    Methods raise CallError if content is needed but unavailable. `verified` holds the results of
    `stored_content.verify` that are already known.
    """

    def __init__(
        self,
        view: View,
        spec: StackSpec,
        layout: Layout,
        verified: Mapping[PartIds, Digests | None],
        *,
        is_plan: bool,
    ) -> None:
        self._verified = dict(verified)
        self._view = view
        self._spec = spec
        self._layout = layout
        self._is_plan = is_plan
        self._locals = {local.path: local for local in spec.local_paths}
        self._selected: dict[str, Content] = {}
        self._uploads: set[str] = set()

    @cached_property
    def _history(self) -> dict[tuple[MountKind, str], list[Mount]]:
        """The deployed mounts, latest first, by kind and by the path of their content."""
        history: dict[tuple[MountKind, str], list[Mount]] = {}
        for mount in self._layout.iter_history():
            assert mount.project is not None
            key = mount.kind, mount.project.root or mount.project.path
            history.setdefault(key, []).append(mount)
        return history

    def _list_stored(self, kind: MountKind, path: str) -> list[Content]:
        """Return the earlier contents of a path that still exist, latest first."""
        mounts = self._history.get((kind, path), ())
        contents = dict.fromkeys(mount.project.content for mount in mounts if mount.project)
        return [uses for uses in contents if all(self._view.get(Secret, use.id) for use in uses)]

    def _matches(self, content: Content, local: LocalPath, kind: MountKind | None = None) -> bool:
        """Return whether a bundle has a path's content, and the permissions that `kind` keeps."""
        parts = stored_content.find_parts(self._view, content)
        if stored_content.read_claim(parts) != local.digest:
            return False
        if (key := stored_content.identify(parts)) not in self._verified:
            self._verified[key] = stored_content.verify(parts)
        if (digests := self._verified[key]) is None:
            return False
        if kind is MountKind.TMPFS:
            return digests.private == local.private_digest
        return kind is None or digests.seed == local.seed_digest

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
            raise self._error(path, _UNAVAILABLE[local.state])
        if path not in self._selected:
            self._selected[path] = self._take(MountKind.TMPFS, local)
        return local.is_file, self._selected[path]

    def seed(self, root: Root) -> Content:
        """Return the initial content of a volume. It is fixed once a node has the volume."""
        if root.path not in self._selected:
            self._selected[root.path] = self._select_seed(root)
        return self._selected[root.path]

    def _select_seed(self, root: Root) -> Content:
        # The seed of a volume that was removed must not return with its successor.
        exists = self._view.named(Volume, root.source) is not None
        stored = self._list_stored(MountKind.VOLUME, root.path) if exists else []
        if not exists and root.path in self._layout.shipped:
            stored = self._list_stored(MountKind.TMPFS, root.path)
        local = self._locals.get(root.path)
        is_readable = local is not None and local.state not in _UNAVAILABLE
        if local is None or not is_readable or local.is_file != root.is_file:
            return stored[0] if stored else ()
        if self._has_data(root) and (stored or local.problem):
            return stored[0] if stored else ()
        if local.state is LocalPathState.EMPTY and not can_seed(self._view):
            return ()
        return self._take(MountKind.VOLUME, local)

    def seed_subpath(self, root: Root, path: str) -> Content:
        """Return the content of a path in a volume, unless the volume's seed provides it."""
        if path != root.path and path not in self._selected:
            self._selected[path] = self._select_subpath_seed(root, path)
        return () if path == root.path else self._selected[path]

    def _select_subpath_seed(self, root: Root, path: str) -> Content:
        local, parent = self._locals[path], self._locals.get(root.path)
        earlier = (mount.project for mount in self._history.get((MountKind.VOLUME, root.path), ()))
        # Only a mount that is still deployed keeps its content, which keeps its tasks running.
        if path in self._types:
            content = next((p.subpath_content for p in earlier if p and p.path == path), None)
            if content is not None:
                return content
        if local.state is not LocalPathState.CONTENT or local.problem:
            return ()
        is_seed_current = parent is not None and self._matches(self.seed(root), parent)
        if not self._has_data(root) and (is_seed_current or root.path in self._uploads):
            return ()
        return self._take(MountKind.VOLUME, local)

    def _has_data(self, root: Root) -> bool:
        row = self._view.named(Volume, root.source)
        return row is not None and bool(row.locations or row.former_locations or row.lost)

    def _take(self, kind: MountKind, local: LocalPath) -> Content:
        """Return the secrets that hold the local content of a path."""
        if local.problem:
            raise self._error(local.path, local.problem)
        for content in self._list_stored(kind, local.path):
            if self._matches(content, local, kind):
                return content
        if not local.parts and not self._is_plan:
            raise self._error(local.path, "has not been uploaded; deploy the stack again")
        uploaded = tuple(FileReference(name=name) for name in local.parts)
        # Another user can replace a secret between the upload and the deploy.
        if uploaded and not self._matches(uploaded, local, kind):
            raise self._error(local.path, "differs from its upload; deploy the stack again")
        self._uploads.add(local.path)
        return uploaded

    def is_file(self, path: str) -> bool:
        """Return whether a path in a volume is a file. A deployed path keeps its type."""
        return self._types.get(path, self._locals[path].is_file)

    @cached_property
    def _types(self) -> dict[str, bool]:
        mounts = (mount for old in self._layout.services.values() for mount in old.task.run.mounts)
        return {mount.project.path: mount.project.is_file for mount in mounts if mount.project}

    def describe(self, path: str) -> MountOutcome:
        """Return the outcome for a path, after its content has been selected."""
        root = self._layout.find_root(path)
        kind, source = MountKind.TMPFS, ""
        if root is None:
            summary, warning = self._describe_copy(path)
        elif root.kind is MountKind.BIND:
            kind, source = root.kind, locate(root, path)
            summary, warning = self._describe_bind(path, source)
        else:
            kind, source = root.kind, root.source
            summary, warning = self._describe_volume(path, root)
        return MountOutcome(
            path=path,
            kind=kind,
            source=source,
            summary=summary,
            warning=warning and f"{display(path)} {warning}",
            needs_upload=path in self._uploads and not self._locals[path].parts,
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

    def _describe_bind(self, path: str, source: str) -> tuple[str, str]:
        summary = f"host path {source}, used in place"
        local = self._locals[path]
        if (
            source != self._layout.requested[path][0].source
            and local.state is LocalPathState.CONTENT
        ):
            return summary, (
                f"is not shipped, because it was deployed as the host path {source} and remains "
                "a bind mount; change the files on the node, or rename the path to ship it"
            )
        return summary, ""

    def _describe_volume(self, path: str, root: Root) -> tuple[str, str]:
        local, seed = self._locals[path], self._selected.get(root.path, ())
        name, is_used = root.source, self._has_data(root)
        if path != root.path:
            summary = f"{locate(root, path)} in volume {name}, shared with {display(root.path)}"
        elif is_used:
            summary = f"volume {name}, which keeps its data"
        elif local.state is LocalPathState.CONTENT:
            summary = f"new volume {name}, seeded once with the local content"
        elif seed and local.state is not LocalPathState.EMPTY:
            summary = f"new volume {name}, seeded once with the content of an earlier deploy"
        else:
            summary = f"new volume {name}, initially empty"
        if not is_used and local.state is LocalPathState.UNKNOWN and not seed and path == root.path:
            return summary, "was not uploaded, so it starts as an empty directory"
        if local.state is not LocalPathState.CONTENT:
            return summary, ""
        if path != root.path and (path in self._uploads or self._selected.get(path)):
            summary += ", and seeded once unless the volume already has it"
            is_current = path in self._uploads or self._matches(self._selected[path], local)
        elif path != root.path:
            # If the root is mounted too, its warning covers this path.
            is_current = root.path in self._layout.requested and (
                self._locals[root.path].state is LocalPathState.CONTENT
            )
        else:
            # A new seed never reaches a volume that is already in use.
            is_current = not is_used or (self._matches(seed, local) and path not in self._uploads)
        return summary, "" if is_current else self._explain_stale(path, root)

    def _explain_stale(self, path: str, root: Root) -> str:
        service, index = self._find_user(path)
        target = self._spec.services[service].task.run.mounts[index].target
        source = display(path) if self._locals[path].is_file else f"{display(path)}/."
        return (
            f"has local content that is not deployed: volume {root.source} is seeded only once and "
            f"never overwritten. To copy the files, run 'skep cp {source} "
            f"{self._spec.services[service].name}:{target}'. To discard the volume's data and seed "
            f"it again, remove the services that use it, run 'skep volume rm {root.source}', and "
            "deploy again; mount it with ':ro' then if every deploy should update it"
        )

    def _find_user(self, path: str) -> tuple[int, int]:
        """Return the service index and mount index of a path, preferring a writable mount."""
        return min(
            (mount.is_read_only, service_index, index)
            for service_index, service in enumerate(self._spec.services)
            for index, mount in enumerate(service.task.run.mounts)
            if self._layout.unresolved_path(mount) == path
        )[1:]

    def _error(self, path: str, problem: str) -> CallError:
        field = "spec.services[{}].task.run.mounts[{}]".format(*self._find_user(path))
        return failed_precondition(f"{field}: {display(path)} {problem}", field)
