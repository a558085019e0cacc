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


def bring(options: ImportSwarmOptions) -> None:
    """Show what a Swarm has, or write stack files for it."""
    if options.secrets and options.folder is None:
        raise Failure("--secrets: name a folder for them", Exit.USAGE)
    with contextlib.closing(Engine(options.host)) as engine:
        _bring(engine, options)


def _bring(engine: Engine, options: ImportSwarmOptions) -> None:
    swarm = survey(engine)
    found = convert(swarm)
    if not swarm.services:
        print("this Swarm has no services")
        return
    texts = {f"{stack.spec.name}.yaml": render.stack_text(found, stack) for stack in found.stacks}
    script = render.script_text(found)
    _show(found, texts, has_script=bool(script))
    if options.folder is None:
        note("nothing is written; to write these files: skep import swarm FOLDER")
        return
    folder = Folder(options.folder, overwrites=options.overwrite)
    for name, text in texts.items():
        folder.write(name, text.encode())
    for name, config in found.configs.items():
        folder.write(render.path_of("config", name), config.data)
    if script:
        folder.write(render.SCRIPT, script.encode(), is_program=True)
    missing = bring_secrets(engine, swarm, found, folder, is_wanted=options.secrets)
    _report(folder, missing, has_script=bool(script))


# ----------------------------------------------------------------------------------- what there is


def _show(found: Found, texts: Mapping[str, str], *, has_script: bool) -> None:
    """Print the files with their content, and what is different in Skep."""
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
    wrong = [
        line
        for name, stack in zip(texts, found.stacks, strict=True)
        for line in render.read_back(found, stack, texts[name])
    ]
    _section(
        "not supported by Skep, and left out:",
        (*found.left_out, *(line for stack in found.stacks for line in render.problems(stack))),
    )
    _section("refused by 'skep stack deploy' until you correct it:", wrong)
    _section("note:", (line for stack in found.stacks for line in render.hints(stack)))
    _section(
        "networks of several stacks, which reach each other only if you move them together:",
        _connected(found),
    )
    _section("used by no service, and left out:", found.unused)
    _section(
        "registries, whose logins Docker doesn't show; if they need one:",
        (f"skep registry login {name}" for name in sorted(registries - {DOCKER_HUB, ""})),
    )


def _shared(found: Found) -> str:
    """The objects that the script creates."""
    shared = [f"network {spec.name}" for spec in render.shared(found)]
    for kind, names in (("config", found.configs), ("secret", found.secrets)):
        shared += [f"{kind} {name}" for name in names if (kind, name) not in found.owners]
    return ", ".join((*shared, *(("labels of nodes",) if found.labels else ())))


def _report(folder: Folder, missing: Iterable[str], *, has_script: bool) -> None:
    """Print what was written, and what to do next."""
    _section(
        "secrets to bring, which Docker doesn't show; --secrets copies those that containers of "
        "this engine have:",
        missing,
    )
    print()
    for name in folder.written:
        print(f"wrote {folder.path / name}")
    for name in folder.kept:
        print(f"kept {folder.path / name}, which differs from the Swarm; --overwrite replaces it")
    if not folder.written:
        print("nothing was written")
        return
    note("what next:")
    if has_script:
        note(f"  sh {shlex.quote(str(folder.path / render.SCRIPT))}")
    note("  the commands that move a stack are at the top of its file")


def _connected(found: Found) -> Iterator[str]:
    """The networks that connect stacks, with these."""
    for name in found.networks:
        stacks = [
            stack.spec.name
            for stack in found.stacks
            if any(
                name == use.network for each in stack.services for use in each.spec.task.networks
            )
        ]
        if len(stacks) > 1:
            yield f"{name}: {', '.join(stacks)}"


def _section(title: str, lines: Iterable[str]) -> None:
    if found := list(lines):
        print("\n".join(("", title, *(f"  {' '.join(line.split())}" for line in found))))
