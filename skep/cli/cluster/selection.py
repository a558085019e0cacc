"""Reduces a deploy to the services that its arguments name."""

from __future__ import annotations

from collections.abc import Sequence

from skep.cli.errors import Exit, Failure
from skep.cli.parser.stack import StackChangeOptions
from skep.domain.partial_deploy import select_services
from skep.domain.spec.imagename import parse_builtin_image
from skep.domain.spec.service import StackSpec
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
    if options.resolve_image == "always":
        _check_dependencies(spec, options.services)

    def file_names(whole: ParsedStack) -> set[str]:
        runs = (service.task.run for service in whole.spec.services)
        return {use.name for run in runs for use in (*run.configs, *run.secrets)}

    part = stack._replace(spec=spec)
    unused = file_names(stack) - file_names(part)
    return part._replace(
        configs=tuple(config for config in stack.configs if config.name not in unused),
        secrets=tuple(secret for secret in stack.secrets if secret.name not in unused),
    )


def _check_dependencies(spec: StackSpec, names: Sequence[str]) -> None:
    """Keep a request for the latest image of one service from also updating its database.

    Only the cluster knows the volumes that an image declares, so any dependency may have storage.
    """
    named = {service.name for service in select_services(spec, names, no_deps=True).services}
    others = [
        service.name.removeprefix(f"{spec.name}_")
        for service in spec.services
        if service.name not in named and not service.mode.is_job
        if (image := service.task.run.image) and "@" not in image and not parse_builtin_image(image)
    ]
    if others:
        raise Failure(
            "--resolve-image always would also update the images of dependencies: "
            f"{', '.join(others)}; name every service and job to update, and pass --no-deps",
            Exit.USAGE,
        )
