"""`skep image outdated`."""

from __future__ import annotations

import sys
from typing import NamedTuple

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import ImageOutdatedOptions
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.rows.auto_updates import AutoUpdateStatus
from skep.domain.rows.image_checks import CHECKS_OFF, ImageState, ImageStatus
from skep.domain.spec.service import RunSpec
from skep.explain.auto_updates import describe_auto_update
from skep.explain.image_checks import SEVERITIES, describe_details, get_label
from skep.explain.text import ago, join_names, pluralize, to_seconds
from skep.listing.fields import Field, Fields


class _Row(NamedTuple):
    name: str
    run: RunSpec
    status: ImageStatus
    update: AutoUpdateStatus | None


_FIELDS: Fields[_Row] = (
    Field("service", "SERVICE", lambda row: row.name),
    Field("image", "IMAGE", lambda row: row.run.image),
    Field("state", "", lambda row: row.status.state.value),
    Field(
        "",
        "STATUS",
        lambda row: get_label(row.status),
        severity=lambda row: SEVERITIES.get(get_label(row.status), ""),
    ),
    Field(
        "checked",
        "CHECKED",
        lambda row: to_seconds(row.status.checked_at_ns or None),
        lambda at_s: "never" if at_s is None else ago(at_s),
    ),
    Field("", "DETAILS", lambda row: describe_details(row.status, row.update)),
    Field("digest", "", lambda row: row.run.image_digest),
    Field("registry_digest", "", lambda row: row.status.digest),
    Field("newer_tag", "", lambda row: row.status.newer_tag),
    Field("newer_major_tag", "", lambda row: row.status.newer_major_tag),
    Field("reason", "", lambda row: row.status.reason),
    Field("auto_update", "", lambda row: row.update.state.value if row.update else ""),
    Field("auto_update_details", "", lambda row: describe_auto_update(row.update)),
)


@session.on_cluster
async def outdated(cluster: Cluster, options: ImageOutdatedOptions) -> None:
    """Check for newer images, and list the status of each service's image."""
    stack = (await cluster.stacks.get(options.stack)).name if options.stack else ""
    pending = await cluster.images.check(stack)
    rows = [
        _Row(
            view.service.name,
            view.service.spec.task.run,
            view.image_status,
            view.service.auto_update,
        )
        for view in await cluster.services.list(stack=stack or None)
        if view.image_status is not None
    ]
    if stack and not rows:
        raise Failure(f"stack {stack} has no container images that you have access to")
    newer = [row for row in rows if row.status.is_outdated]
    show(newer if options.quiet else rows, _FIELDS, options, key="service")
    # A terminal truncates the table's last column.
    for row in newer if sys.stdout.isatty() and not (options.quiet or options.no_trunc) else ():
        if row.update is not None:
            output.note(f"{row.name}: {describe_auto_update(row.update)}")
    if pending:
        raise Failure(
            f"timed out with {pluralize(pending, 'check')} still running, so the results may be "
            "from earlier checks; run the command again later",
            Exit.TIMED_OUT,
        )
    if unknown := [row.name for row in rows if row.status.state is ImageState.UNKNOWN]:
        if any(row.status.reason == CHECKS_OFF for row in rows):
            output.note("to turn image checks on: skep cluster update --image-checks")
        raise Failure(f"the image status is unknown for {join_names(unknown)}", Exit.NO_EVIDENCE)
    if newer:
        raise SystemExit(Exit.CHANGES)
