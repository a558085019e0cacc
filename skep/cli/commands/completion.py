"""`skep completion`, and the hidden `skep __complete` command that the scripts call."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable

from skep.cli.cluster import fastpath
from skep.cli.context import connection_cache
from skep.cli.options import NameQueryOptions
from skep.cli.parser.command_line import CompleteOptions
from skep.cli.parser.user import CompletionOptions
from skep.errors import ErrorKind, OperationError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from skep.cli.files.project import Project

# Timeouts for a manager's response, with and without cached names to fall back on.
CACHED_TIMEOUT_S = 0.7
UNCACHED_TIMEOUT_S = 5.0
# How long cached names are reused when the fast path fails. Users often press Tab several times to
# complete one word.
FRESH_S = 5.0
NAMES_LIMIT = 1000
FILE = "names.json"

_PLAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*=?")


def script(options: CompletionOptions) -> None:
    """Print a completion script."""
    from skep.cli.completion.scripts import SCRIPTS

    print(SCRIPTS[options.shell], end="")


def complete(options: CompleteOptions) -> None:
    """Print the completions for a command line, or nothing on error."""
    # Suppress library output, which would corrupt the user's command line.
    with (
        open(os.devnull, "w") as devnull,
        contextlib.redirect_stderr(devnull),
        contextlib.suppress(Exception, SystemExit),
    ):
        from skep.cli.completion.candidates import candidates
        from skep.cli.parser import command_line

        # The first word is "--".
        completions = candidates(command_line.root_parser(), options.words[1:], names)
        print("".join(f"{completion}\n" for completion in completions), end="")


def names(kind: str, options: NameQueryOptions) -> list[str]:
    """Return the names of all objects of a kind, except names with shell metacharacters."""
    return [name for name in _KINDS[kind](options)[:NAMES_LIMIT] if _PLAIN.fullmatch(name)]


def _contexts(options: NameQueryOptions) -> list[str]:
    from skep.discovery import context_store, contexts

    return [contexts.LOCAL, *sorted(context_store.load().contexts)]


def _clusters(options: NameQueryOptions) -> list[str]:
    from skep.discovery.local import home

    return home.names()


def _processes(options: NameQueryOptions) -> list[str]:
    from skep.discovery.local import core, processes

    _, plan = processes.find(options.cluster or "default")
    unique_names: dict[str, None] = {}
    for process in core.processes(plan):
        unique_names[process.node.name] = unique_names[process.name] = None
    return list(unique_names)


def _find_project(options: NameQueryOptions) -> Project | None:
    from skep.cli.files.project import find_project

    # Reading stdin would block the shell.
    return None if "-" in options.files else find_project(options)


def _project_services(options: NameQueryOptions) -> list[str]:
    """Return the services of the project, or the full names of all services outside a project."""
    project = _find_project(options)
    if project is not None and project.sources is not None:
        return [*project.services]
    prefix = f"{project.name}_" if project else ""
    return [
        name.removeprefix(prefix) for name in _KINDS["services"](options) if name.startswith(prefix)
    ]


def _project_revisions(options: NameQueryOptions) -> list[str]:
    project = _find_project(options)
    if project is not None:
        # A service's revisions have the numbers of its stack's revisions.
        options.of = project.name
    return _objects("revisions" if project is None else "stack-revisions")(options)


def _profiles(options: NameQueryOptions) -> list[str]:
    # With only a name, no files would be read.
    options.name = ""
    project = _find_project(options)
    return (
        sorted({name for names in project.services.values() for name in names}) if project else []
    )


def _objects(kind: str) -> Callable[[NameQueryOptions], list[str]]:
    def list_names(options: NameQueryOptions) -> list[str]:
        """Return object names from the cluster, or from the cache if no manager responds in
        time.
        """
        parent = options.of or ""
        entry = f"{kind} {parent} {connection_cache.cache_key(options)}"
        cached_at_s, cached = connection_cache.read(FILE).get(entry, (0.0, None))
        timeout_s = UNCACHED_TIMEOUT_S if cached is None else CACHED_TIMEOUT_S
        refs = (kind, parent) if parent else (kind,)
        request = {"command": "names", "refs": refs}
        names = fastpath.query(request, options, limit_ms=int(timeout_s * 1000))
        is_fresh = time.time() - cached_at_s < FRESH_S
        if names is None and not is_fresh:
            names = _call_with_timeout(lambda: _query_names(options, kind, parent), timeout_s)
        if names is None:
            return cached or []
        names = [str(name) for name in names[:NAMES_LIMIT]]
        if names != cached or not is_fresh:
            connection_cache.write(FILE, entry, (time.time(), names))
        return names

    return list_names


def _call_with_timeout(find: Callable[[], list[str]], timeout_s: float) -> list[str] | None:
    """Return the result of `find`, or None if it fails or times out.

    After a timeout, `find` keeps running until the process exits.
    """
    import threading

    results: list[list[str]] = []

    def run() -> None:
        with contextlib.suppress(Exception):
            results.append(find())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(timeout_s)
    return results[0] if results else None


def _query_names(options: NameQueryOptions, kind: str, parent: str) -> list[str]:
    import asyncio

    from skep import client
    from skep.cli.cluster import session
    from skep.listing.names import names

    try:
        where = session.access(options)
    except OperationError as error:
        if error.kind is ErrorKind.UNREACHABLE:
            raise
        return []  # The cluster no longer exists.

    async def query() -> list[str]:
        # An SSH login could prompt in the middle of the command line.
        connection = client.connect(
            where.managers, identity=where.identity, deadline_s=UNCACHED_TIMEOUT_S, ssh_login=False
        )
        async with connection as cluster:
            return await names(cluster, kind, parent)

    result = asyncio.run(query())
    fastpath.cache_connection(options, where)
    return result


_KINDS: dict[str, Callable[[NameQueryOptions], list[str]]] = {
    "contexts": _contexts,
    "clusters": _clusters,
    "processes": _processes,
    "profiles": _profiles,
    "project-services": _project_services,
    "project-scale": lambda options: [f"{name}=" for name in _project_services(options)],
    "project-revisions": _project_revisions,
    **{
        kind: _objects(kind)
        for kind in (
            *("nodes", "services", "stacks", "tasks", "networks", "scale", "revisions"),
            "jobs",
            *("configs", "secrets", "registries", "volumes"),
        )
    },
}
