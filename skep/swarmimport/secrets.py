"""Copy secrets from running containers, because the Docker API does not expose them."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import NamedTuple

from skep.swarmimport import render
from skep.swarmimport.convert import Conversion
from skep.swarmimport.engine import Engine, EngineError
from skep.swarmimport.inventory import Swarm
from skep.swarmimport.output import OutputDirectory

_SECRETS_DIR = "/run/secrets/"


class SecretLocation(NamedTuple):
    """The location of a secret: a running container and a path inside it."""

    node_id: str
    container: str
    path: str


def copy_secrets(
    engine: Engine,
    swarm: Swarm,
    conversion: Conversion,
    output: OutputDirectory,
    *,
    read_containers: bool,
) -> list[str]:
    """Write the secrets that can be read from local containers, if `read_containers` is true.

    Returns:
        Instructions for obtaining each secret that is still missing.
    """
    locations, missing = _locate_secrets(swarm), []
    for name, secret in conversion.secrets.items():
        path = render.path_of("secret", name)
        # Always create the directory, because users also add secrets to it manually.
        output.make_private("secrets")
        if output.would_skip(path):
            continue
        # Containers have the rendered template, not its source.
        secret_locations = [] if secret.is_template else locations.get(name, [])
        if read_containers and (data := _read(engine, swarm, secret_locations)):
            output.write_secret(path, data)
        else:
            missing.append(
                f"{name}: {_manual_instructions(swarm, secret_locations, str(output.path / path))}"
            )
    return missing


def _locate_secrets(swarm: Swarm) -> dict[str, list[SecretLocation]]:
    """Return the running containers that have each secret, by secret name.

    Containers on the queried manager come first.
    """
    by_secret: dict[str, list[SecretLocation]] = {}
    for task in swarm.tasks:
        container = (task["Status"].get("ContainerStatus") or {}).get("ContainerID")
        if not container or task["Status"]["State"] != "running":
            continue
        for use in (task["Spec"].get("ContainerSpec") or {}).get("Secrets") or ():
            target = (use.get("File") or {}).get("Name") or use["SecretName"]
            path = target if target.startswith("/") else f"{_SECRETS_DIR}{target}"
            location = SecretLocation(task["NodeID"], container, path)
            by_secret.setdefault(use["SecretName"], []).append(location)
    for locations in by_secret.values():
        locations.sort(key=lambda location: location.node_id != swarm.node_id)
    return by_secret


def _read(engine: Engine, swarm: Swarm, locations: Iterable[SecretLocation]) -> bytes:
    """Read a secret from a local container, or return b"" if that is not possible."""
    for location in locations:
        if location.node_id == swarm.node_id:
            try:
                return engine.run(location.container, "cat", location.path)
            except EngineError:
                # Many images do not include `cat`. Another service may use the same secret.
                continue
    return b""


def _manual_instructions(swarm: Swarm, locations: list[SecretLocation], path: str) -> str:
    """Return instructions for writing a secret's file manually."""
    if not locations:
        return f"no running task uses this secret; write it to {path}"
    location = locations[0]
    command = shlex.join(("docker", "exec", location.container[:12], "cat", location.path))
    if location.node_id != swarm.node_id:
        command = f"ssh {swarm.hostname(location.node_id)} {command}"
    return f"{command} >{shlex.quote(path)}"
