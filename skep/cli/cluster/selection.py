"""Reduces a deploy to the services that its arguments name."""

from __future__ import annotations

from skep.cli.errors import Exit, Failure
from skep.cli.parser.stack import StackChangeOptions
from skep.domain.partial_deploy import select_services
from skep.errors import Rejected
from skep.stackfile import ParsedStack


def select(stack: ParsedStack, options: StackChangeOptions) -> ParsedStack:
    """Reduce a stack to the selected services and the files that they use. Raises Failure."""
    if not options.services:
        return stack
    if options.prune or options.preview:
        flag = "--prune" if options.prune else "--preview"
        raise Failure(f"{flag} applies to the whole stack; do not name services", Exit.USAGE)
    try:
        spec = select_services(stack.spec, options.services, no_deps=options.no_deps)
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None

    def file_names(whole: ParsedStack) -> set[str]:
        runs = (service.task.run for service in whole.spec.services)
        return {use.name for run in runs for use in (*run.configs, *run.secrets)}

    part = stack._replace(spec=spec)
    unused = file_names(stack) - file_names(part)
    return part._replace(
        configs=tuple(config for config in stack.configs if config.name not in unused),
        secrets=tuple(secret for secret in stack.secrets if secret.name not in unused),
    )
