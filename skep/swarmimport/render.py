"""Writes what a Swarm had as texts: stack files, and a script for what stacks share."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from skep import stackfile
from skep.domain.spec.service import DOCKER, NetworkSpec, ServiceMode
from skep.explain.yamltext import to_yaml
from skep.stackfile import Reading, StackFileError, StackText
from skep.stackfile.files import TEMPLATE_DRIVER, Origin
from skep.swarmimport.convert import Found, FoundStack, references

SCRIPT = "prepare.sh"
_HEAD = """\
#!/bin/sh
# Creates what the stacks of a Docker Swarm shared, and labels the nodes. Run it before you deploy
# the stacks, and again when more nodes have joined. What exists stays as it is.
cd "$(dirname "$0")" || exit
failed=
failed() {
  failed="$failed
  $1"
}
"""
_TAIL = """
if [ -n "$failed" ]; then
  echo "
These have failed, for the reasons above; run this script again:$failed" >&2
  exit 1
fi
"""
# No node has it, so a global service with this constraint has no tasks.
_NOWHERE = "node.id==none"
_FOLDERS = {"config": "configs", "secret": "secrets"}


def path_of(kind: str, name: str) -> str:
    """The file with the content of a config or secret, from the folder of the stack files."""
    return f"{_FOLDERS[kind]}/{name}"


def stack_text(found: Found, stack: FoundStack) -> str:
    """A stack's file. Its comment has the commands that move the stack, and those that bring it
    back."""
    values = stackfile.stack_values(stack.spec, dict(_origins(found, stack)))
    comment = "".join(f"# {line}".rstrip() + "\n" for line in _comment(stack))
    return f"{comment}\n{to_yaml(values, shows_all=True)}"


def _origins(found: Found, stack: FoundStack) -> Iterator[tuple[tuple[str, str], Origin]]:
    for kind, specs in (("config", found.configs), ("secret", found.secrets)):
        for name, spec in specs.items():
            if found.owners.get((kind, name)) == stack.spec.name:
                path = f"./{path_of(kind, name)}"
                yield (kind, name), Origin("file", path, spec.labels, spec.is_template)


def _comment(stack: FoundStack) -> Iterator[str]:
    name = stack.spec.name
    yield f"Stack '{name}', as it was in a Docker Swarm. To move it:"
    yield from (f"  {line}" for line in _stopped(stack))
    yield f"  skep stack deploy -c {name}.yaml"
    yield "And back:"
    yield f"  skep stack rm {name}"
    yield from (f"  {line}" for line in _changed(stack, is_stopped=False))
    for title, lines in (
        ("Left out, because Skep doesn't support it:", problems(stack)),
        ("Note:", hints(stack)),
    ):
        if lines:
            yield ""
            yield title
            yield from (f"  {' '.join(line.split())}" for line in lines)


def _stopped(stack: FoundStack) -> Iterator[str]:
    """The commands that stop the stack's services in the Swarm without removing them."""
    yield from _changed(stack, is_stopped=True)
    with_files = [
        each.source
        for each in stack.services
        if each.spec.mode is ServiceMode.REPLICATED and each.spec.task.run.mounts
    ]
    if with_files:
        # The command above returns while they still have their grace period.
        ps = f"docker service ps -f desired-state=remove {' '.join(with_files)}"
        yield f"{ps}    # until it lists none, for its files"


def _changed(stack: FoundStack, *, is_stopped: bool) -> Iterator[str]:
    """The commands that stop services in the Swarm, or start as many tasks as there were."""
    counts = [
        f"{each.source}={0 if is_stopped else each.spec.replicas}"
        for each in stack.services
        if each.spec.mode is ServiceMode.REPLICATED
    ]
    if counts:
        yield f"docker service scale {' '.join(counts)}"
    change = "add" if is_stopped else "rm"
    for each in stack.services:
        if each.spec.mode is ServiceMode.GLOBAL:
            # Without --detach, Docker would wait for a task.
            yield f"docker service update -d --constraint-{change} {_NOWHERE} {each.source}"


def problems(stack: FoundStack) -> list[str]:
    """Settings of its services that are left out."""
    return [f"{each.source}: {line}" for each in stack.services for line in each.left_out]


def hints(stack: FoundStack) -> list[str]:
    """Notes to read before it is deployed."""
    return [f"{each.source}: {line}" for each in stack.services for line in each.hints]


def read_back(found: Found, stack: FoundStack, text: str) -> list[str]:
    """Why a stack's file can't be deployed as it was in the Swarm; empty if it can."""
    name = f"{stack.spec.name}.yaml"
    reading = Reading(environ={}, folder="/", open=lambda _: b"content", default_engine=DOCKER)
    try:
        read = stackfile.read([StackText(name, text)], reading)
    except StackFileError as error:
        return [str(error), *error.others]
    made = {("network", spec.name) for spec in read.spec.networks}
    for kind, own, others in (
        ("network", (), found.networks),
        ("config", read.configs, found.configs),
        ("secret", read.secrets, found.secrets),
    ):
        made |= {(kind, each) for each in (*(spec.name for spec in own), *others)}
    return [
        *(
            f"service {mine.name}: {name} reads as something else; compare it with 'docker service "
            "inspect'"
            for mine, theirs in zip(stack.spec.services, read.spec.services, strict=True)
            if mine != theirs
        ),
        *(
            f"{name}: nothing creates the {kind} {each}; create it, or remove it from the file"
            for kind, each in sorted(set(references(read.spec.services)) - made)
        ),
    ]


# ------------------------------------------------------------------------------------ the script


def script_text(found: Found) -> str:
    """A shell script that creates what no stack has of its own, and labels the nodes. It can be
    repeated, because what exists stays as it is. "" if there is nothing to do."""
    lines = [_made("network", spec.name, _network(spec)) for spec in shared(found)]
    for kind, specs in (("config", found.configs), ("secret", found.secrets)):
        for name, spec in specs.items():
            if (kind, name) not in found.owners:
                words = [f"--label={key}={value}" for key, value in spec.labels]
                words += [f"--template-driver={TEMPLATE_DRIVER}"] if spec.is_template else []
                command = _command(kind, "create", *words, name, path_of(kind, name))
                lines.append(_made(kind, name, command))
    for name, labels in sorted(found.labels.items()):
        words = [f"--label-add={key}={value}" for key, value in labels]
        lines.append(_noted(_command("node", "update", *words, name), f"labels of node {name}"))
    return "\n".join((_HEAD, *lines, _TAIL)) if lines else ""


def shared(found: Found) -> list[NetworkSpec]:
    """The networks that no stack file creates."""
    return [spec for name, spec in found.networks.items() if ("network", name) not in found.owners]


def _made(kind: str, name: str, command: str) -> str:
    """Runs a command unless its object is there."""
    is_there = f"{_command(kind, 'inspect', name)} >/dev/null 2>&1"
    return f"{is_there} || {_noted(command, f'{kind} {name}')}"


def _noted(command: str, what: str) -> str:
    return f"{command} || {shlex.join(('failed', what))}"


def _network(spec: NetworkSpec) -> str:
    words = [f"--subnet={spec.subnet}"] if spec.subnet else []
    words += [f"--gateway={spec.gateway}"] if spec.gateway else []
    for name, is_set in (
        ("internal", spec.is_internal),
        ("attachable", spec.is_attachable),
        ("encrypted", spec.is_encrypted),
    ):
        words += [f"--{name}"] if is_set else []
    words += [f"--opt={key}={value}" for key, value in spec.options]
    words += [f"--label={key}={value}" for key, value in spec.labels]
    return _command("network", "create", *words, spec.name)


def _command(*words: str) -> str:
    return shlex.join(("skep", *words))
