"""`skep support-bundle`."""

from __future__ import annotations

import asyncio
import os
import sys
from datetime import UTC, datetime

from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.support import SupportBundleOptions
from skep.cli.terminal import output
from skep.cli.terminal.streams import STDIO, open_atomic
from skep.errors import OperationError
from skep.explain.text import pluralize
from skep.support.bundle import Bundle


def create(options: SupportBundleOptions) -> None:
    """Write a support bundle, and report what it does not contain."""
    now = datetime.now(UTC)
    path = options.output or f"skep-support-{now:%Y%m%d-%H%M%S}.tar.gz"
    if path == STDIO and sys.stdout.isatty():
        raise Failure("cannot write an archive to a terminal; redirect the output", Exit.USAGE)
    if path != STDIO and os.path.lexists(path):
        raise Failure(f"{path} already exists; choose another file", Exit.REFUSED)
    with open_atomic(path) as file:
        bundle = _collect(options)
        bundle.write(file, now)
    for problem in bundle.missing:
        output.warn(f"not collected: {problem}")
    if path != STDIO:
        state, logs = pluralize(len(bundle.state), "state file"), pluralize(len(bundle.logs), "log")
        print(f"wrote {path} ({state}, {logs})")
    output.note("skep: note: names and addresses are not redacted; review them before sharing")


def _collect(options: SupportBundleOptions) -> Bundle:
    bundle, target = Bundle(), None
    try:
        target = contextfile.target(options)
    except (OperationError, OSError) as error:
        # A worker cannot read the cluster's state, but it has logs.
        bundle.missing.append(f"cluster state: {error}")
    else:
        asyncio.run(bundle.collect_state(target))
    bundle.collect_logs(target, options.tail)
    if not (bundle.state or bundle.logs):
        raise Failure(f"nothing could be collected: {'; '.join(bundle.missing)}")
    return bundle
