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
from skep.explain.services import Diagnosis, lines
from skep.explain.stack_diagnosis import StackDiagnosis, stack_lines


@session.on_cluster
async def why(cluster: Cluster, options: ServiceWhyOptions) -> None:
    """Explain the current state of services."""
    flags = contextfile.cluster_flags(options)
    diagnoses = [await cluster.services.why(ref, cli_flags=flags) for ref in options.refs]
    _show([(diagnosis, lines(diagnosis)) for diagnosis in diagnoses], options)


@session.on_cluster
async def of_stack(cluster: Cluster, options: StackWhyOptions) -> None:
    """Explain the current state of stacks."""
    flags = contextfile.cluster_flags(options)
    diagnoses = [await cluster.stacks.why(ref, cli_flags=flags) for ref in options.refs]
    _show([(diagnosis, stack_lines(diagnosis)) for diagnosis in diagnoses], options)


def _show(
    diagnoses: list[tuple[Diagnosis, list[str]]] | list[tuple[StackDiagnosis, list[str]]],
    options: ServiceWhyOptions | StackWhyOptions,
) -> None:
    if options.format != "table":
        output.write(
            msgspec.to_builtins([diagnosis for diagnosis, _ in diagnoses]), shape=options.format
        )
        return
    for _, text_lines in diagnoses:
        print("\n".join(text.printable(line) for line in text_lines))
