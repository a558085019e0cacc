"""Base classes and shared field groups for typed command options.

Each command's options class is defined next to its flags, in `skep.cli.parser`.
"""

from __future__ import annotations

from collections.abc import Sequence

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import dataclass_transform

    from skep.domain.rows.shipments import FileChoices

    @dataclass_transform(kw_only_default=True)
    class Options:
        """Base class of the typed options that command handlers receive.

        A subclass declares one annotated field per flag or argument. Type checkers treat it as a
        data class. At run time it is a `SimpleNamespace`, because importing `dataclasses` and
        generating methods would slow down the startup of every command.
        """

else:
    from types import SimpleNamespace as Options


class ClusterOptions(Options):
    """Options that select the cluster. They default to the environment and the current context."""

    cluster: str | None = None
    context: str | None = None
    managers_address: str | None = None


class ProjectOptions(Options):
    """Options that select a project and its services. See `skep.cli.files.project`."""

    name: str = ""
    files: Sequence[str] = ()
    profiles: Sequence[str] = ()
    env_files: Sequence[str] = ()
    project_directory: str = ""
    services: Sequence[str] = ()
    is_docker_command: bool = False
    """Whether this is a `skep stack` command, which names a stack after a file given with -c."""

    @property
    def selects_project(self) -> bool:
        """Whether the command line names a project, its files or its services."""
        files = self.files, self.profiles, self.env_files, self.project_directory
        return bool(self.name or self.services or any(files))


class ProjectCommandOptions(ClusterOptions, ProjectOptions):
    """Options of the commands that act on a project in a cluster."""


class ServiceRefOptions(ClusterOptions):
    """Marks a command with arguments that may be short names of a project's services."""


class NameQueryOptions(ProjectCommandOptions):
    """Options for name lookups during shell completion."""

    of: str | None = None
    """The command's first argument, such as the service whose revisions are completed."""


class ListOptions(Options):
    """Output options for list commands."""

    format: str
    quiet: bool
    no_trunc: bool


class FilterOptions(Options):
    """Filter options: the values of --filter, by key."""

    filter: dict[str, list[str]]


class LogOptions(ClusterOptions):
    """Options for selecting and formatting logs."""

    no_color: bool = False
    follow: bool
    since: str | None
    until: str | None
    grep: str | None
    revision: int | None
    tail: str
    all: bool
    timestamps: bool
    raw: bool
    no_trunc: bool
    no_resolve: bool


class StaleOptions(Options):
    """Options for stale reads, which do not require quorum."""

    stale: bool


class WaitOptions(Options):
    """Options for waiting on the result. The default timeout depends on the update policies."""

    detach: bool
    timeout: float | None


class TimedWaitOptions(WaitOptions):
    """Options for waiting on the result, for commands with a fixed default timeout."""

    timeout: float


class RolloutOptions(WaitOptions):
    """Options for waiting on a rollout and printing its progress."""

    quiet: bool
    ignore_budget: bool = False
    accept_new_storage: bool = False
    yes: bool = False


class ChoiceOptions(Options):
    """Options that choose between a project's files and the files on a node."""

    use_local: Sequence[str] = ()
    use_node: Sequence[str] = ()

    @property
    def choices(self) -> FileChoices:
        """The options in their form in a request."""
        from skep.domain.rows.shipments import FileChoices

        return FileChoices(use_local=tuple(self.use_local), use_node=tuple(self.use_node))


class InspectOptions(ClusterOptions):
    """Options for `inspect` commands: object references and output format."""

    refs: list[str]
    pretty: bool
    format: str


class LocalClusterOptions(Options):
    """Options for selecting a local cluster by name."""

    cluster: str
