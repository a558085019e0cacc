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
from skep.swarmimport.convert import Found, convert
from skep.swarmimport.engine import Engine
from skep.swarmimport.folder import Folder
from skep.swarmimport.inventory import survey
from skep.swarmimport.secrets import bring_secrets


def import_swarm(options: ImportSwarmOptions) -> None:
    """Preview the import of a Swarm cluster, or write its stack files."""
    if options.secrets and options.folder is None:
        raise Failure("--secrets requires an output directory", Exit.USAGE)
    with contextlib.closing(Engine(options.host)) as engine:
        _bring(engine, options)


def _bring(engine: Engine, options: ImportSwarmOptions) -> None:
    swarm = survey(engine)
    converted = convert(swarm)
    if not swarm.services:
        print("this Swarm has no services")
        return
    texts = {
        f"{stack.spec.name}.yaml": render.stack_text(converted, stack) for stack in converted.stacks
    }
    script = render.script_text(converted)
    _show(converted, texts, has_script=bool(script))
    if options.folder is None:
        note("nothing was written; to write these files, run: skep import swarm DIR")
        return
    directory = Folder(options.folder, overwrites=options.overwrite)
    for name, text in texts.items():
        directory.write(name, text.encode())
    for name, config in converted.configs.items():
        directory.write(render.path_of("config", name), config.data)
    if script:
        directory.write(render.SCRIPT, script.encode(), is_program=True)
    missing = bring_secrets(engine, swarm, converted, directory, is_wanted=options.secrets)
    _report(directory, missing, has_script=bool(script))


# ------------------------------------------------------------------------------------------ output


def _show(found: Found, texts: Mapping[str, str], *, has_script: bool) -> None:
    """Print the files to be written, and what behaves differently in Skep."""
    rows = [
        (name, ", ".join(service.source for service in stack.services))
        for name, stack in zip(texts, found.stacks, strict=True)
    ]
    if has_script:
        rows.append((render.SCRIPT, _shared(found)))
    print(table(("FILE", "CONTENT"), rows))
    registries = {
        registry_of(service.spec.task.run.image)
        for stack in found.stacks
        for service in stack.services
    }
    rejected = [
        line
        for name, stack in zip(texts, found.stacks, strict=True)
        for line in render.read_back(found, stack, texts[name])
    ]
    _section(
        "not supported by Skep, and omitted:",
        (*found.left_out, *(line for stack in found.stacks for line in render.problems(stack))),
    )
    _section("must be fixed before 'skep stack deploy' accepts the files:", rejected)
    _section("note:", (line for stack in found.stacks for line in render.hints(stack)))
    _section(
        "networks shared by several stacks, which must be migrated together to stay connected:",
        _connected(found),
    )
    _section("not used by any service, and omitted:", found.unused)
    _section(
        "registries that may need credentials, which Docker does not expose:",
        (f"skep registry login {name}" for name in sorted(registries - {DOCKER_HUB, ""})),
    )


def _shared(found: Found) -> str:
    """List the objects that the script creates."""
    shared = [f"network {spec.name}" for spec in render.shared(found)]
    for kind, names in (("config", found.configs), ("secret", found.secrets)):
        shared += [f"{kind} {name}" for name in names if (kind, name) not in found.owners]
    return ", ".join((*shared, *(("node labels",) if found.labels else ())))


def _report(folder: Folder, missing: Iterable[str], *, has_script: bool) -> None:
    """Print the files that were written, and the next steps."""
    _section(
        "secrets to copy manually, because Docker does not expose them; --secrets copies the "
        "secrets mounted in this engine's containers:",
        missing,
    )
    print()
    for name in folder.written:
        print(f"wrote {folder.path / name}")
    for name in folder.kept:
        print(
            f"kept {folder.path / name}, which differs from the Swarm; use --overwrite to replace "
            "it"
        )
    if not folder.written:
        print("nothing was written")
        return
    note("next steps:")
    if has_script:
        note(f"  sh {shlex.quote(str(folder.path / render.SCRIPT))}")
    note("  follow the migration commands at the top of each stack file")


def _connected(found: Found) -> Iterator[str]:
    """Yield each network that several stacks share, with the names of those stacks."""
    for name in found.networks:
        stacks = [
            stack.spec.name
            for stack in found.stacks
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
