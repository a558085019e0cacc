"""Interprets the arguments of a deploy as a stack name and as services to deploy."""

from __future__ import annotations

import difflib

from skep.cli.errors import Exit, Failure
from skep.cli.files.project import Outline, read_outline
from skep.cli.parser.stack import StackDeployOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.client.adapters.stackfiles import STDIN, Sources
from skep.domain.partial_deploy import select_services
from skep.errors import Rejected
from skep.explain.typos import SIMILARITY_CUTOFF
from skep.stackfile import ParsedStack


async def interpret(cluster: Cluster, options: StackDeployOptions, sources: Sources) -> Sources:
    """Set `options.services`, and return the sources with the stack name and profiles to use.

    The first argument of `skep stack deploy` is always a stack. A single argument of `skep deploy`
    is one too, unless it names a service in the files and no stack has that name. If it could be
    either, it must be the name under which this project is deployed. Raises Failure.
    """
    words = [*filter(None, [options.name]), *options.services]
    if options.project_name:
        sources, options.services = sources._replace(name=options.project_name), words
    if not words or STDIN in sources.paths:
        return sources
    if not (options.takes_services or options.services):
        return sources
    outline = read_outline(sources._replace(name=options.project_name))
    is_ambiguous = options.takes_services and not options.project_name
    if is_ambiguous and await _are_services(cluster, words, outline, options):
        sources, options.services = sources._replace(name=""), words
    # As in Compose, naming a service enables its profiles.
    profiles = (profile for name in options.services for profile in outline.services.get(name, ()))
    return sources._replace(profiles=(*sources.profiles, *profiles))


async def _are_services(
    cluster: Cluster, words: list[str], outline: Outline, options: StackDeployOptions
) -> bool:
    """Return whether the first argument is a service. Raises Failure if that is unclear."""
    first = words[0]
    if not outline.name and not (options.has_compose_flag and first in outline.services):
        return False
    if outline.name and len(words) > 1:
        return True
    stacks = {stack.name: stack for stack in await cluster.stacks.list()}
    if options.files and not options.has_compose_flag and outline.name not in stacks:
        # As in `docker stack deploy -c FILE STACK`. A stack is often named after a service.
        return False
    if first not in outline.services:
        if first != outline.name and first not in stacks:
            _reject_typo(first, list(outline.services), outline.name)
        return False
    if outline.name and first != outline.name and first not in stacks:
        if outline.name not in stacks:
            note(
                f"deploying the service {first} of the new stack {outline.name}; to deploy all "
                f"services as the stack {first}, run: skep deploy -p {first}"
            )
        return True
    is_same_project = first == outline.name or (
        first in stacks and outline.name not in stacks and outline.describes(stacks[first].spec)
    )
    only_service = f"skep deploy -p {outline.name or 'STACK'} {first}"
    if not is_same_project:
        raise Failure(
            f"{first} could be a service or a stack; to deploy the service, run '{only_service}', "
            f"and to deploy the stack, run 'skep deploy -p {first}'",
            Exit.USAGE,
        )
    if len(words) == 1:
        only_service = f"skep deploy -p {first} {first}"
        note(f"deploying the whole stack {first}; to deploy only the service, run: {only_service}")
    return False


def _reject_typo(word: str, services: list[str], stack: str) -> None:
    short = word.removeprefix(f"{stack}_")
    if close := difflib.get_close_matches(short, services, 1, SIMILARITY_CUTOFF):
        raise Failure(
            f"no such service: {word}; did you mean {close[0]}? To create a stack with this name, "
            f"run: skep deploy -p {word}",
            Exit.USAGE,
        )


def select(stack: ParsedStack, options: StackDeployOptions) -> ParsedStack:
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
