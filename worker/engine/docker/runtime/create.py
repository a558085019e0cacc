"""The `create` command of Skep's OCI runtime. It takes the same arguments as runc.

Before starting a container, the agent creates a symbolic link from the container's ID to the task's
network namespace. A container without that link is rejected, because it must never run in another
network. A second link names the parent cgroup, if virtual IPs require one. The hook that Docker 27
and earlier use to pass the namespace to libnetwork is removed.

The ingress router's link has the target `AMBIENT` instead. It keeps the engine's network, and its
user gets the container's capabilities, which Docker grants only to root.

This file is installed on the dockerd host and runs without Skep. It keeps imports to a minimum,
because it delays every container start.
"""

from __future__ import annotations

import fcntl
import json
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

LINKS = "/run/skep/containers"
CGROUP_SUFFIX = ".cgroup"
AMBIENT = "ambient"
DOCKER_HOOK = "libnetwork-setkey"
NS_GET_NSTYPE = 0xB703
CLONE_NEWNET = 0x40000000
# The relevant options of runc and `runc create` that take a value.
WITH_VALUE = (
    *("--root", "--bundle", "-b", "--log", "--console-socket", "--pid-file", "--preserve-fds"),
)


class CreateError(Exception):
    """The container must not be created."""


def main(arguments: list[str]) -> None:
    """Patch the bundle, then exec runc."""
    options, container_id = parse(arguments)
    try:
        if patch_bundle(options.get("--bundle", "."), container_id):
            # Otherwise runc would interpret the cgroup path in systemd's format.
            arguments = [argument for argument in arguments if argument != "--systemd-cgroup"]
    except (OSError, ValueError, CreateError) as error:
        text = "skep: " + " ".join(str(error).split())
        report(options.get("--log"), text)
        print(text, file=sys.stderr)
        sys.exit(1)
    remove_stale_state(options.get("--root"), container_id)
    os.execvp("runc", ["runc", *arguments])


def parse(arguments: list[str]) -> tuple[dict[str, str], str]:
    """Parse runc's arguments, and return the option values and the container ID.

    The container ID is the last argument.
    """
    options = {}
    remaining = iter(arguments)
    for argument in remaining:
        name, is_joined, value = argument.partition("=")
        if name in WITH_VALUE:
            options["--bundle" if name == "-b" else name] = (
                value if is_joined else next(remaining, "")
            )
    return options, arguments[-1] if arguments else ""


def patch_bundle(bundle: str, container_id: str) -> bool:
    """Write the network namespace and parent cgroup to the bundle's config.json.

    Return whether a parent cgroup was set.
    """
    path = os.path.join(bundle, "config.json")
    with open(path, encoding="utf-8") as file:
        config = json.load(file)
    parent = read_cgroup_parent(container_id)
    if (namespace := read_namespace(container_id)) == AMBIENT:
        make_capabilities_ambient(config)
    else:
        patch_config(config, namespace, parent and f"{parent}/{container_id}")
    temporary = path + ".skep"
    with open(temporary, "w", encoding="utf-8") as file:
        json.dump(config, file)
    os.rename(temporary, path)
    return bool(parent)


def read_cgroup_parent(container_id: str) -> str:
    """Return the container's parent cgroup, or "" for the engine's default."""
    try:
        return os.readlink(os.path.join(LINKS, container_id + CGROUP_SUFFIX))
    except OSError:
        return ""


def read_namespace(container_id: str) -> str:
    """Return the path of the container's network namespace, or `AMBIENT`."""
    link, short_id = os.path.join(LINKS, container_id), container_id[:12]
    try:
        target = os.readlink(link)
    except OSError:
        raise CreateError(
            f"no network namespace found for container {short_id}: this runtime only supports "
            "containers started by the Skep agent"
        ) from None
    if target == AMBIENT:
        return target
    try:
        fd = os.open(target, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise CreateError(
            f"cannot open the network namespace of container {short_id}: {error}"
        ) from None
    try:
        kind = fcntl.ioctl(fd, NS_GET_NSTYPE)
    except OSError:
        kind = 0
    finally:
        os.close(fd)
    if kind != CLONE_NEWNET:
        raise CreateError(
            f"cannot open the network namespace of container {short_id}: {target} is not a "
            "network namespace"
        )
    return target


def patch_config(config: dict[str, Any], namespace: str, cgroup: str = "") -> None:
    """Set the network namespace and optional cgroup path, and remove Docker's libnetwork hook."""
    linux = config.setdefault("linux", {})
    if cgroup:
        linux["cgroupsPath"] = cgroup
    namespaces = [entry for entry in linux.get("namespaces", []) if entry.get("type") != "network"]
    linux["namespaces"] = [*namespaces, {"type": "network", "path": namespace}]
    hooks = config.get("hooks") or {}
    for name, entries in hooks.items():
        hooks[name] = [entry for entry in entries or [] if DOCKER_HOOK not in entry.get("args", [])]


def make_capabilities_ambient(config: dict[str, Any]) -> None:
    """Let the container's process keep the capabilities of its bounding set as any user."""
    sets = config["process"].setdefault("capabilities", {})
    for name in ("permitted", "effective", "inheritable", "ambient"):
        sets[name] = sets.get("bounding", [])


def remove_stale_state(root: str | None, container_id: str) -> None:
    """Remove stale runc state left by a container start that was interrupted by an engine crash.

    Otherwise runc would fail to create the container.
    """
    if root and os.path.exists(os.path.join(root, container_id)):
        command = ["runc", "--root", root, "delete", "--force", container_id]
        os.spawnvp(os.P_WAIT, "runc", command)


def report(log: str | None, text: str) -> None:
    """Append an error to runc's log. dockerd displays the log's last line."""
    if log:
        line = json.dumps({"level": "error", "msg": text})
        with open(log, "a", encoding="utf-8") as file:
            file.write(line + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
