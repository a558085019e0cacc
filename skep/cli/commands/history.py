"""`skep service history` and `skep service diff`: the specs that a service has had."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Sequence

import msgspec

from skep.cli.cluster import session
from skep.cli.errors import Failure
from skep.cli.parser.service import ServiceDiffOptions, ServiceHistoryOptions
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.states import TaskState
from skep.explain import diff as differ
from skep.explain import text
from skep.explain.text import ago, seconds
from skep.listing.fields import Field, Fields


@session.on_cluster
async def history(cluster: Cluster, options: ServiceHistoryOptions) -> None:
    """List the specs, the newest first."""
    service = (await cluster.services.get(options.ref, is_stale=options.stale)).service
    kept = await cluster.services.history(service.id, is_stale=options.stale)
    tasks = await cluster.tasks.list(service=service.id, is_stale=options.stale)
    show(kept, fields(service, kept, tasks), options, key="revision")


def fields(service: Service, kept: Sequence[Revision], tasks: Sequence[Task]) -> Fields[Revision]:
    """The fields of a service's revisions, the newest first."""
    running = Counter(t.revision for t in tasks if t.status.state is TaskState.RUNNING)
    # Specs that say the same about tasks share them; they are counted with the newest.
    newest = {of.task_revision or of.number: of.number for of in reversed(kept)}
    older = dict(zip((of.number for of in kept), kept[1:], strict=False))

    def is_present(of: Revision) -> bool:
        return of.number == service.revision

    def tasks_of(of: Revision) -> int:
        shared = of.task_revision or of.number
        return running[shared] if newest[shared] == of.number else 0

    def changes(of: Revision) -> str:
        before = older.get(of.number)
        return differ.summary(differ.changes(before.spec, of.spec)) if before else ""

    def what(of: Revision) -> str:
        return of.note if of.note not in ("", "updated") else changes(of) or of.note

    return (
        Field("", "REVISION", lambda of: f"{of.number}{' *' if is_present(of) else ''}"),
        Field("revision", "", lambda of: of.number),
        Field("created", "CREATED", lambda of: seconds(of.created_ns), ago),
        Field("image", "IMAGE", lambda of: of.spec.task.run.image),
        Field("running", "TASKS", tasks_of),
        Field("", "CHANGES", what),
        Field("changes", "", changes),
        Field("note", "", lambda of: of.note),
        Field("is_present", "", is_present),
    )


@session.on_cluster
async def diff(cluster: Cluster, options: ServiceDiffOptions) -> None:
    """Show what changed between two specs."""
    service = (await cluster.services.get(options.ref)).service
    kept = await cluster.services.history(service.id)
    old, new = _pair(service, kept, options)
    found = differ.changes(old.spec, new.spec)
    if options.format != "text":
        whole = {"service": service.name, "from": old.number, "to": new.number}
        changes = {"changes": msgspec.to_builtins(found)}
        output.write(whole | changes, shape=options.format)
        return
    print(f"{service.name}: revision {old.number} to {new.number}")
    for line in differ.lines(found) if found else ["no difference"]:
        print(coloured(text.printable(line)))


def coloured(line: str) -> str:
    """A line of a comparison as the terminal shows it."""
    is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    colour = {"-": "\x1b[31m", "+": "\x1b[32m"}.get(line[0])
    if colour is None or is_plain or not sys.stdout.isatty():
        return line
    return f"{colour}{line}\x1b[0m"


def _pair(
    service: Service, kept: Sequence[Revision], options: ServiceDiffOptions
) -> tuple[Revision, Revision]:
    """The revisions to compare. Raises Failure."""
    by_number = {revision.number: revision for revision in kept}
    new = _found(service, by_number, service.revision if options.new is None else options.new)
    if options.old is not None:
        return _found(service, by_number, options.old), new
    earlier = [number for number in by_number if number < new.number]
    if not earlier:
        raise Failure(
            f"{service.name} has no revision before {new.number} to compare it with; see 'skep "
            f"service history {service.name}'"
        )
    return by_number[max(earlier)], new


def _found(service: Service, by_number: dict[int, Revision], number: int) -> Revision:
    if number not in by_number:
        there = ", ".join(map(str, sorted(by_number))) or "none"
        raise Failure(f"{service.name} has no revision {number}; kept are {there}")
    return by_number[number]
