"""Helpers for tests that run the commands in Skep's messages, and then read the disk."""

from __future__ import annotations

import json
import re
import shlex
import tarfile
from pathlib import Path
from typing import Any

from tests.support.local_cluster import LocalCluster, eventually

WITHIN_S = 90.0
FILE = "/srv/data/file"


def find_command(message: str, pattern: str, **placeholders: object) -> list[str]:
    """Return the arguments of the first suggested `skep` command in which a pattern matches."""
    commands = re.findall(r"skep ([a-z][^'\n;#)]*)", message)
    command = next((command for command in commands if re.search(pattern, command)), None)
    assert command is not None, f"no command with {pattern!r} in: {message}"
    return [str(placeholders.get(word, word)) for word in shlex.split(command)]


def writer(source: str, node: str = "", **keys: Any) -> dict[str, Any]:
    """Return a process service that mounts storage at /srv/data. `_` in a key stands for `-`."""
    placement = {"constraints": [f"node.hostname == {node}"] if node else []}
    return {
        "command": ["sleep", "infinity"],
        "volumes": [f"{source}:/srv/data"],
        "deploy": {"placement": placement, "update_config": {"monitor": "1s"}},
        **{re.sub("^x_", "x-", key): value for key, value in keys.items()},
    }


class Stack:
    """A stack of processes in a local cluster. Arguments omit the stack's prefix from names."""

    def __init__(self, cluster: LocalCluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.file = cluster.home / f"{name}.yml"
        self.deploy_command = ("stack", "deploy", "-c", str(self.file), name)

    def skep(self, *words: str, succeeds: bool = True) -> str:
        """Run a command, and return its stdout and stderr."""
        result = self.cluster.run(*words, within_s=WITHIN_S)
        output = result.stdout + result.stderr
        assert (result.returncode == 0) is succeeds, f"skep {shlex.join(words)}: {output}"
        return output

    def fail(self, *words: str) -> str:
        """Run a command that must fail, and return its output."""
        return self.skep(*words, succeeds=False)

    def follow(self, message: str, pattern: str, *flags: str, **placeholders: object) -> str:
        """Run the command that `find_command` returns, with further flags."""
        return self.skep(*find_command(message, pattern, **placeholders), *flags)

    def declare(self, services: dict[str, Any], **keys: Any) -> None:
        """Write the stack file. By default, each service has a volume of the same name."""
        content = {"services": services, "volumes": dict.fromkeys(services), **keys}
        self.file.write_text(json.dumps(content))

    def deploy(self, services: dict[str, Any], **keys: Any) -> str:
        """Write the stack file, and deploy it."""
        self.declare(services, **keys)
        return self.skep(*self.deploy_command)

    def why(self, service: str, text: str) -> str:
        """Wait until the output of `skep why` contains a text, and return the output."""
        outputs = []

        def has_text() -> bool:
            outputs.append(self.cluster.run("why", f"{self.name}_{service}").stdout)
            return text in outputs[-1]

        try:
            eventually(has_text, WITHIN_S, text)
        except AssertionError as error:
            error.add_note(outputs[-1])
            raise
        return outputs[-1]

    def node(self, service: str) -> str:
        """Wait until a service is running, and return the name of its node."""
        name = f"{self.name}_{service}"
        return str(eventually(lambda: self.cluster.running(name), WITHIN_S, name)[0]["node"])

    def shell(self, service: str, script: str) -> str:
        """Run a script in a service's task, once it is running."""
        self.node(service)
        task = self.cluster.running(f"{self.name}_{service}")[0]["id"]
        return self.cluster.skep("exec", task, "--", "sh", "-ec", script).strip()

    def read(self, service: str) -> str:
        """Return the content of all files that a service's task sees in its storage."""
        return self.shell(service, "find /srv/data -type f | sort | xargs -r cat")

    def directory(self, volume: str, node: str) -> Path:
        """Return the directory of a local volume on a node."""
        return self.cluster.home / "default/nodes" / node / "volumes" / f"{self.name}_{volume}"


def read_archive(path: Path) -> bytes:
    with tarfile.open(path) as archive:
        file = archive.extractfile("./file")
        assert file is not None
        return file.read().strip()
