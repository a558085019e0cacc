"""Render a converted Swarm as stack files and a script that creates the shared objects."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from skep import stackfile
from skep.domain.spec.service import DOCKER, NetworkSpec, ServiceMode
from skep.explain.yamltext import to_yaml
from skep.stackfile import ReadOptions, StackFileError, StackText
from skep.stackfile.files import TEMPLATE_DRIVER, Origin
from skep.swarmimport.convert import Conversion, ImportedStack, references

SCRIPT = "prepare.sh"
_HEAD = """\
#!/bin/sh
# Creates the objects that the Swarm's stacks shared, and labels the nodes. Run it before deploying
# the stacks, and again after more nodes join. Existing objects are left unchanged.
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
The following steps failed (see the errors above); run this script again:$failed" >&2
  exit 1
fi
"""
# This constraint matches no node, so a global service that has it runs no tasks.
_NOWHERE = "node.id==none"
_DIRECTORIES = {"config": "configs", "secret": "secrets"}


def path_of(kind: str, name: str) -> str:
    """Return the path of a config's or secret's content, relative to the stack files."""
    return f"{_DIRECTORIES[kind]}/{name}"


def render_stack(conversion: Conversion, stack: ImportedStack) -> str:
    """Render a stack file, with a header comment on how to migrate the stack and revert it."""
    values = stackfile.stack_values(stack.spec, dict(_origins(conversion, stack)))
    comment = "".join(f"# {line}".rstrip() + "\n" for line in _comment(stack))
    return f"{comment}\n{to_yaml(values, allow_unicode=True)}"


def _origins(
    conversion: Conversion, stack: ImportedStack
) -> Iterator[tuple[tuple[str, str], Origin]]:
    for kind, specs in (("config", conversion.configs), ("secret", conversion.secrets)):
        for name, spec in specs.items():
            if conversion.owners.get((kind, name)) == stack.spec.name:
                path = f"./{path_of(kind, name)}"
                yield (kind, name), Origin("file", path, spec.labels, spec.is_template)


def _comment(stack: ImportedStack) -> Iterator[str]:
    name = stack.spec.name
    yield f"Stack '{name}', imported from Docker Swarm. To migrate it:"
    yield from (f"  {line}" for line in _stop_commands(stack))
    yield f"  skep stack deploy -c {name}.yaml"
    yield "To revert:"
    yield f"  skep stack rm {name}"
    yield from (f"  {line}" for line in _scale_commands(stack, stop=False))
    for title, lines in (
        ("Omitted because Skep does not support it:", problems(stack)),
        ("Note:", hints(stack)),
    ):
        if lines:
            yield ""
            yield title
            yield from (f"  {' '.join(line.split())}" for line in lines)


def _stop_commands(stack: ImportedStack) -> Iterator[str]:
    """Yield the commands that stop the stack's services in the Swarm without removing them."""
    yield from _scale_commands(stack, stop=True)
    with_mounts = [
        service.source
        for service in stack.services
        if service.spec.mode is ServiceMode.REPLICATED and service.spec.task.run.mounts
    ]
    if with_mounts:
        # Scaling returns before the tasks have stopped and released their files.
        ps = f"docker service ps -f desired-state=remove {' '.join(with_mounts)}"
        yield f"{ps}    # repeat until no tasks are listed"


def _scale_commands(stack: ImportedStack, *, stop: bool) -> Iterator[str]:
    """Yield the commands that stop the services in the Swarm, or restore their task counts."""
    counts = [
        f"{service.source}={0 if stop else service.spec.replicas}"
        for service in stack.services
        if service.spec.mode is ServiceMode.REPLICATED
    ]
    if counts:
        yield f"docker service scale {' '.join(counts)}"
    change = "add" if stop else "rm"
    for service in stack.services:
        if service.spec.mode is ServiceMode.GLOBAL:
            # Without --detach, Docker would wait for a task.
            yield f"docker service update -d --constraint-{change} {_NOWHERE} {service.source}"


def problems(stack: ImportedStack) -> list[str]:
    """Return the service settings that were omitted from a stack."""
    return [
        f"{service.source}: {line}" for service in stack.services for line in service.unsupported
    ]


def hints(stack: ImportedStack) -> list[str]:
    """Return the notes that the user should read before deploying a stack."""
    return [f"{service.source}: {line}" for service in stack.services for line in service.hints]


def verify_stack_file(conversion: Conversion, stack: ImportedStack, text: str) -> list[str]:
    """Parse a rendered stack file and return any problems that prevent it from round-tripping."""
    name = f"{stack.spec.name}.yaml"
    reading = ReadOptions(
        environ={}, directory="/", open=lambda _: b"content", default_engine=DOCKER
    )
    try:
        parsed = stackfile.read([StackText(name, text)], reading)
    except StackFileError as error:
        return [str(error), *error.additional_errors]
    created = {("network", spec.name) for spec in parsed.spec.networks}
    for kind, owned, imported in (
        ("network", (), conversion.networks),
        ("config", parsed.configs, conversion.configs),
        ("secret", parsed.secrets, conversion.secrets),
    ):
        created |= {
            (kind, object_name) for object_name in (*(spec.name for spec in owned), *imported)
        }
    return [
        *(
            f"service {expected.name}: {name} does not reproduce the original spec; compare it "
            "with 'docker service inspect'"
            for expected, actual in zip(stack.spec.services, parsed.spec.services, strict=True)
            if expected != actual
        ),
        *(
            f"{name}: {kind} {object_name} is not created by the import; create it manually, or "
            "remove it from the file"
            for kind, object_name in sorted(set(references(parsed.spec.services)) - created)
        ),
    ]


# ------------------------------------------------------------------------------------ the script


def render_script(conversion: Conversion) -> str:
    """Render an idempotent shell script that creates the shared objects and labels the nodes.

    Returns "" if there is nothing to do.
    """
    lines = [
        _create_if_missing("network", spec.name, _network(spec))
        for spec in shared_networks(conversion)
    ]
    for kind, specs in (("config", conversion.configs), ("secret", conversion.secrets)):
        for name, spec in specs.items():
            if (kind, name) not in conversion.owners:
                flags = [f"--label={key}={value}" for key, value in spec.labels]
                flags += [f"--template-driver={TEMPLATE_DRIVER}"] if spec.is_template else []
                command = _command(kind, "create", *flags, name, path_of(kind, name))
                lines.append(_create_if_missing(kind, name, command))
    for name, labels in sorted(conversion.labels.items()):
        flags = [f"--label-add={key}={value}" for key, value in labels]
        lines.append(
            _record_failure(_command("node", "update", *flags, name), f"node labels for {name}")
        )
    return "\n".join((_HEAD, *lines, _TAIL)) if lines else ""


def shared_networks(conversion: Conversion) -> list[NetworkSpec]:
    """Return the networks that no stack file creates."""
    return [
        spec
        for name, spec in conversion.networks.items()
        if ("network", name) not in conversion.owners
    ]


def _create_if_missing(kind: str, name: str, command: str) -> str:
    """Return a shell line that runs the command only if the object does not exist."""
    exists = f"{_command(kind, 'inspect', name)} >/dev/null 2>&1"
    return f"{exists} || {_record_failure(command, f'{kind} {name}')}"


def _record_failure(command: str, what: str) -> str:
    return f"{command} || {shlex.join(('failed', what))}"


def _network(spec: NetworkSpec) -> str:
    flags = [f"--subnet={spec.subnet}"] if spec.subnet else []
    flags += [f"--gateway={spec.gateway}"] if spec.gateway else []
    for name, is_set in (
        ("internal", spec.is_internal),
        ("attachable", spec.is_attachable),
        ("opt=encrypted", spec.is_encrypted),
    ):
        flags += [f"--{name}"] if is_set else []
    flags += [f"--opt={key}={value}" for key, value in spec.options]
    flags += [f"--label={key}={value}" for key, value in spec.labels]
    return _command("network", "create", *flags, spec.name)


def _command(*args: str) -> str:
    return shlex.join(("skep", *args))
