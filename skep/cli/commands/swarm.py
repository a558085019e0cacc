"""`skep import swarm`."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterable, Iterator, Mapping

from skep.cli.errors import Exit, Failure
from skep.cli.parser.stack import ImportSwarmOptions
from skep.cli.terminal.output import note, table
from skep.domain.spec.imagename import DOCKER_HUB, registry_of
from skep.swarmimport import render
from skep.swarmimport.convert import Conversion, convert
from skep.swarmimport.engine import Engine
from skep.swarmimport.inventory import read_swarm
from skep.swarmimport.output import OutputDirectory
from skep.swarmimport.secrets import copy_secrets


def import_swarm(options: ImportSwarmOptions) -> None:
    """Preview the import of a Swarm cluster, or write its stack files."""
    if options.secrets and options.folder is None:
        raise Failure("--secrets requires an output directory", Exit.USAGE)
    with contextlib.closing(Engine(options.host)) as engine:
        _import(engine, options)


def _import(engine: Engine, options: ImportSwarmOptions) -> None:
    swarm = read_swarm(engine)
    converted = convert(swarm)
    if not swarm.services:
        print("this Swarm has no services")
        return
    texts = {
        f"{stack.spec.name}.yaml": render.render_stack(converted, stack)
        for stack in converted.stacks
    }
    script = render.render_script(converted)
    _show(converted, texts, has_script=bool(script))
    if options.folder is None:
        note("nothing was written; to write these files, run: skep import swarm DIR")
        return
    directory = OutputDirectory(options.folder, overwrite=options.overwrite)
    for name, text in texts.items():
        directory.write(name, text.encode())
    for name, config in converted.configs.items():
        directory.write(render.path_of("config", name), config.data)
    if script:
        directory.write(render.SCRIPT, script.encode(), executable=True)
    missing = copy_secrets(engine, swarm, converted, directory, read_containers=options.secrets)
    _report(directory, missing, has_script=bool(script))


# ------------------------------------------------------------------------------------------ output


def _show(converted: Conversion, texts: Mapping[str, str], *, has_script: bool) -> None:
    """Print the files to be written and any behavior differences in Skep."""
    rows = [
        (name, ", ".join(service.source for service in stack.services))
        for name, stack in zip(texts, converted.stacks, strict=True)
    ]
    if has_script:
        rows.append((render.SCRIPT, _shared(converted)))
    print(table(("FILE", "CONTENT"), rows))
    registries = {
        registry_of(service.spec.task.run.image)
        for stack in converted.stacks
        for service in stack.services
    }
    rejected = [
        line
        for name, stack in zip(texts, converted.stacks, strict=True)
        for line in render.verify_stack_file(converted, stack, texts[name])
    ]
    _section(
        "not supported by Skep, and omitted:",
        (
            *converted.unsupported,
            *(line for stack in converted.stacks for line in render.problems(stack)),
        ),
    )
    _section("must be fixed before 'skep stack deploy' accepts the files:", rejected)
    _section("note:", (line for stack in converted.stacks for line in render.hints(stack)))
    _section(
        "networks shared by several stacks, which must be migrated together to stay connected:",
        _connected(converted),
    )
    _section("not used by any service, and omitted:", converted.unused)
    _section(
        "registries that may need credentials, which Docker does not expose:",
        (f"skep registry login {name}" for name in sorted(registries - {DOCKER_HUB, ""})),
    )


def _shared(converted: Conversion) -> str:
    """List the shared objects that the script creates."""
    shared = [f"network {spec.name}" for spec in render.shared_networks(converted)]
    for kind, names in (("config", converted.configs), ("secret", converted.secrets)):
        shared += [f"{kind} {name}" for name in names if (kind, name) not in converted.owners]
    return ", ".join((*shared, *(("node labels",) if converted.labels else ())))


def _report(directory: OutputDirectory, missing: Iterable[str], *, has_script: bool) -> None:
    """Print the files that were written, and the next steps."""
    _section(
        "secrets to copy manually, because Docker does not expose them; --secrets copies the "
        "secrets mounted in this engine's containers:",
        missing,
    )
    print()
    for name in directory.written:
        print(f"wrote {directory.path / name}")
    for name in directory.skipped:
        print(
            f"kept {directory.path / name}, which differs from the Swarm; use --overwrite to "
            "replace it"
        )
    if not directory.written:
        print("nothing was written")
        return
    note("next steps:")
    if has_script:
        note(f"  sh {shlex.quote(str(directory.path / render.SCRIPT))}")
    note("  follow the migration commands at the top of each stack file")


def _connected(converted: Conversion) -> Iterator[str]:
    """Yield each network that several stacks share, with the names of those stacks."""
    for name in converted.networks:
        stacks = [
            stack.spec.name
            for stack in converted.stacks
            if any(
                name == use.network
                for service in stack.services
                for use in service.spec.task.networks
            )
        ]
        if len(stacks) > 1:
            yield f"{name}: {', '.join(stacks)}"


def _section(title: str, lines: Iterable[str]) -> None:
    if items := list(lines):
        print("\n".join(("", title, *(f"  {' '.join(line.split())}" for line in items))))
