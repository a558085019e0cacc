"""`skep stack release`: releases the images of one stack to another."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.commands.stack import deploy_and_wait, print_urls, stack_sources
from skep.cli.errors import Exit, Failure
from skep.cli.files.stack_loading import stack_reader
from skep.cli.parser.stack import StackPromoteOptions
from skep.client import Cluster
from skep.domain.base import pairs
from skep.domain.messages.control import Promotion
from skep.domain.spec.service import DOCKER, StackSpec
from skep.stackfile import ParsedStack


def promote(options: StackPromoteOptions) -> None:
    """Release the source stack's running images to the target stack, and wait for the rollout."""
    services = dict(item.partition("=")[::2] for item in options.mappings)
    if not all((*services, *services.values())):
        raise Failure("--map: expected SERVICE=SOURCE_SERVICE", Exit.USAGE)
    if not options.files and (options.profiles or options.env_files or options.prune):
        raise Failure("--profile, --env-file and --prune require a stack file (-c)", Exit.USAGE)
    promotion = Promotion(source=options.source, services=pairs(services), skip=tuple(options.skip))
    read = stack_reader(stack_sources(options)) if options.files else None
    options.resolve_image = "changed"

    async def script(cluster: Cluster) -> None:
        stack = ParsedStack(StackSpec(name=options.name), {}, (), (), {})
        if read is not None:
            engine = (await cluster.info()).cluster.default_engine
            stack = read(engine, engine == DOCKER or DOCKER in await cluster.nodes.engines())
        print_urls(await deploy_and_wait(cluster, stack, options, promotion=promotion))

    session.run(options, script)
