"""`skep service why` and `skep stack why`."""

from __future__ import annotations

import msgspec

from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.parser.service import ServiceWhyOptions
from skep.cli.parser.stack import StackWhyOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.explain import text
from skep.explain.services import Story, lines
from skep.explain.stack_diagnosis import StackStory, lines_of_stack


@session.on_cluster
async def why(cluster: Cluster, options: ServiceWhyOptions) -> None:
    """Explain the current state of services."""
    flags = contextfile.suffix(options)
    diagnoses = [await cluster.services.why(ref, at=flags) for ref in options.refs]
    _show([(diagnosis, lines(diagnosis)) for diagnosis in diagnoses], options)


@session.on_cluster
async def of_stack(cluster: Cluster, options: StackWhyOptions) -> None:
    """Explain the current state of stacks."""
    flags = contextfile.suffix(options)
    diagnoses = [await cluster.stacks.why(ref, at=flags) for ref in options.refs]
    _show([(diagnosis, lines_of_stack(diagnosis)) for diagnosis in diagnoses], options)


def _show(
    stories: list[tuple[Story, list[str]]] | list[tuple[StackStory, list[str]]],
    options: ServiceWhyOptions | StackWhyOptions,
) -> None:
    if options.format != "table":
        output.write(
            msgspec.to_builtins([diagnosis for diagnosis, _ in stories]), shape=options.format
        )
        return
    for _, text_lines in stories:
        print("\n".join(text.printable(line) for line in text_lines))
