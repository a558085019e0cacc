"""`skep completion`, and `skep __complete`, which its scripts call."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import time
from collections.abc import Callable

from skep.cli.cluster import fastpath
from skep.cli.context import connection_cache
from skep.cli.options import NameQueryOptions
from skep.cli.parser.command_line import CompleteOptions
from skep.cli.parser.people import CompletionOptions
from skep.errors import ErrorKind, OperationError

# Names that were found before are offered after this time, and others are waited for.
PATIENCE_S = 0.7
FIRST_PATIENCE_S = 5.0
# Until then, names that were found before are good enough where no manager answers at once: a word
# is often completed in several steps.
FRESH_S = 5.0
NAMES_LIMIT = 1000
FILE = "names.json"

_PLAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*=?")


def script(options: CompletionOptions) -> None:
    """Print a completion script."""
    from skep.cli.completion.scripts import SCRIPTS

    print(SCRIPTS[options.shell], end="")


def complete(options: CompleteOptions) -> None:
    """Print what may follow the words of a command line, or, for scripts of earlier releases, names
    of a kind. Prints nothing where that fails."""
    # Messages of libraries would appear in the line that is being typed.
    with (
        open(os.devnull, "w") as nowhere,
        contextlib.redirect_stderr(nowhere),
        contextlib.suppress(Exception, SystemExit),
    ):
        first, *words = options.words
        if first == "--":
            from skep.cli.completion.candidates import candidates
            from skep.cli.parser import command_line

            found = candidates(command_line.top(), words, names)
        else:
            parser = argparse.ArgumentParser(add_help=False)
            for flag in ("--cluster", "--context", "--managers-address"):
                parser.add_argument(flag)
            parser.add_argument("of", nargs="?")
            found = names(first, NameQueryOptions(**vars(parser.parse_args(words))))
        print("".join(f"{each}\n" for each in found), end="")


def names(kind: str, options: NameQueryOptions) -> list[str]:
    """The names of a kind, but for those that a shell would read as something else."""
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
    found: dict[str, None] = {}
    for process in core.processes(plan):
        found[process.node.name] = found[process.name] = None
    return list(found)


def _objects(kind: str) -> Callable[[NameQueryOptions], list[str]]:
    def found(options: NameQueryOptions) -> list[str]:
        """The names in the cluster. Where no manager answers in time, those that it had before."""
        of = options.of or ""
        entry = f"{kind} {of} {connection_cache.which(options)}"
        at_s, kept = connection_cache.read(FILE).get(entry, (0.0, None))
        patience_s = FIRST_PATIENCE_S if kept is None else PATIENCE_S
        refs = (kind, of) if of else (kind,)
        request = {"command": "names", "refs": refs}
        names = fastpath.ask(request, options, limit_ms=int(patience_s * 1000))
        is_fresh = time.time() - at_s < FRESH_S
        if names is None and not is_fresh:
            names = _in_time(lambda: _ask(options, kind, of), patience_s)
        if names is None:
            return kept or []
        names = [str(name) for name in names[:NAMES_LIMIT]]
        if names != kept or not is_fresh:
            connection_cache.write(FILE, entry, (time.time(), names))
        return names

    return found


def _in_time(find: Callable[[], list[str]], patience_s: float) -> list[str] | None:
    """The names that `find` returns; None if it fails or takes too long, and then it goes on until
    the process ends."""
    import threading

    found: list[list[str]] = []

    def run() -> None:
        with contextlib.suppress(Exception):
            found.append(find())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(patience_s)
    return found[0] if found else None


def _ask(options: NameQueryOptions, kind: str, of: str) -> list[str]:
    import asyncio

    from skep import client
    from skep.cli.cluster import session
    from skep.listing.names import names

    try:
        where = session.access(options)
    except OperationError as error:
        if error.kind is ErrorKind.UNREACHABLE:
            raise
        return []  # There is no such cluster any more.

    async def ask() -> list[str]:
        reach = client.connect(where.managers, identity=where.identity, deadline_s=FIRST_PATIENCE_S)
        async with reach as cluster:
            return await names(cluster, kind, of)

    found = asyncio.run(ask())
    fastpath.remember(options, where)
    return found


_KINDS: dict[str, Callable[[NameQueryOptions], list[str]]] = {
    "contexts": _contexts,
    "clusters": _clusters,
    "processes": _processes,
    **{
        kind: _objects(kind)
        for kind in (
            *("nodes", "services", "stacks", "tasks", "networks", "scale", "revisions"),
            "jobs",
            *("configs", "secrets", "registries", "volumes"),
        )
    },
}
