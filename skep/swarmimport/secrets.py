"""Copies secrets, which no API of Docker's shows, from running containers that have them."""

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
    """A running container that has a secret, and the file there."""

    node_id: str
    container: str
    path: str


def bring_secrets(
    engine: Engine, swarm: Swarm, found: Found, folder: Folder, *, is_wanted: bool
) -> list[str]:
    """Write the secrets that can be read here, if they are wanted. Returns how to get each of the
    others. Raises OperationError, OSError."""
    places, missing = _places(swarm), []
    for name, secret in found.secrets.items():
        path = render.path_of("secret", name)
        # It is for files that are written by hand, too.
        folder.make_private("secrets")
        if folder.has(path):
            continue
        # Containers have what was made of a template, not the template.
        of_secret = [] if secret.is_template else places.get(name, [])
        if is_wanted and (data := _read(engine, swarm, of_secret)):
            folder.write_secret(path, data)
        else:
            missing.append(f"{name}: {_by_hand(swarm, of_secret, str(folder.path / path))}")
    return missing


def _places(swarm: Swarm) -> dict[str, list[Place]]:
    """The running containers with each secret, by its name. Those of the asked manager come
    first."""
    found: dict[str, list[Place]] = {}
    for task in swarm.tasks:
        container = (task["Status"].get("ContainerStatus") or {}).get("ContainerID")
        if not container or task["Status"]["State"] != "running":
            continue
        for use in (task["Spec"].get("ContainerSpec") or {}).get("Secrets") or ():
            target = (use.get("File") or {}).get("Name") or use["SecretName"]
            path = target if target.startswith("/") else f"{_FOLDER}{target}"
            place = Place(task["NodeID"], container, path)
            found.setdefault(use["SecretName"], []).append(place)
    for places in found.values():
        places.sort(key=lambda place: place.node_id != swarm.node_id)
    return found


def _read(engine: Engine, swarm: Swarm, places: Iterable[Place]) -> bytes:
    """A secret's content; nothing if no container here has it, or a program that shows it."""
    for place in places:
        if place.node_id == swarm.node_id:
            try:
                return engine.run(place.container, "cat", place.path)
            except RefusedError:
                # Many images have no such program. Another service may have the secret, too.
                continue
    return b""


def _by_hand(swarm: Swarm, places: list[Place], path: str) -> str:
    """How to write a secret's file."""
    if not places:
        return f"no running task has it; write it to {path}"
    place = places[0]
    command = shlex.join(("docker", "exec", place.container[:12], "cat", place.path))
    if place.node_id != swarm.node_id:
        command = f"ssh {swarm.hostname(place.node_id)} {command}"
    return f"{command} >{shlex.quote(path)}"
