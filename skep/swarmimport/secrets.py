"""Copy secrets from running containers, because the Docker API does not expose them."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import NamedTuple

from skep.swarmimport import render
from skep.swarmimport.convert import Found
from skep.swarmimport.engine import Engine, RefusedError
from skep.swarmimport.folder import Folder
from skep.swarmimport.inventory import Swarm

_FOLDER = "/run/secrets/"


class Place(NamedTuple):
    """A running container that has a secret, and the secret's path inside it."""

    node_id: str
    container: str
    path: str


def bring_secrets(
    engine: Engine, swarm: Swarm, found: Found, folder: Folder, *, is_wanted: bool
) -> list[str]:
    """Write the secrets that can be read from local containers, if `read_containers` is true.

    Returns:
        Instructions for obtaining each secret that is still missing.
    """
    locations, missing = _places(swarm), []
    for name, secret in found.secrets.items():
        path = render.path_of("secret", name)
        # Always create the directory, because users also add secrets to it manually.
        folder.make_private("secrets")
        if folder.has(path):
            continue
        # Containers have the rendered template, not its source.
        secret_locations = [] if secret.is_template else locations.get(name, [])
        if is_wanted and (data := _read(engine, swarm, secret_locations)):
            folder.write_secret(path, data)
        else:
            missing.append(f"{name}: {_by_hand(swarm, secret_locations, str(folder.path / path))}")
    return missing


def _places(swarm: Swarm) -> dict[str, list[Place]]:
    """Return the running containers that have each secret, by secret name.

    Containers on the queried manager come first.
    """
    by_secret: dict[str, list[Place]] = {}
    for task in swarm.tasks:
        container = (task["Status"].get("ContainerStatus") or {}).get("ContainerID")
        if not container or task["Status"]["State"] != "running":
            continue
        for use in (task["Spec"].get("ContainerSpec") or {}).get("Secrets") or ():
            target = (use.get("File") or {}).get("Name") or use["SecretName"]
            path = target if target.startswith("/") else f"{_FOLDER}{target}"
            location = Place(task["NodeID"], container, path)
            by_secret.setdefault(use["SecretName"], []).append(location)
    for locations in by_secret.values():
        locations.sort(key=lambda location: location.node_id != swarm.node_id)
    return by_secret


def _read(engine: Engine, swarm: Swarm, places: Iterable[Place]) -> bytes:
    """Read a secret from a local container, or return b"" if that is not possible."""
    for location in places:
        if location.node_id == swarm.node_id:
            try:
                return engine.run(location.container, "cat", location.path)
            except RefusedError:
                # Many images do not include `cat`. Another service may use the same secret.
                continue
    return b""


def _by_hand(swarm: Swarm, places: list[Place], path: str) -> str:
    """Return instructions for writing a secret's file manually."""
    if not places:
        return f"no running task uses this secret; write it to {path}"
    location = places[0]
    command = shlex.join(("docker", "exec", location.container[:12], "cat", location.path))
    if location.node_id != swarm.node_id:
        command = f"ssh {swarm.hostname(location.node_id)} {command}"
    return f"{command} >{shlex.quote(path)}"
