"""Installs Skep on a machine over SSH, and joins it."""

from __future__ import annotations

import json
import time
from typing import Protocol

from skep.errors import ErrorKind, OperationError
from skep.machine.packages import PackageFile
from skep.machine.remote import facts
from skep.machine.remote.facts import Facts

LOOK_DEADLINE_S = 60.0
# For a slow connection, and a machine that installs its own updates first.
INSTALL_DEADLINE_S = 1200.0
# `skep join` has a shorter deadline itself.
JOIN_DEADLINE_S = 180.0

# With the package as input, and its size as argument. apt writes to a file, so that it continues if
# the connection is lost; an installation that was interrupted before is completed first.
INSTALL = r"""
set -e
export DEBIAN_FRONTEND=noninteractive
folder=$(mktemp -d /var/tmp/skep.XXXXXX)
trap 'rm -rf "$folder"' EXIT
cat >"$folder/skep.deb"
if [ "$(wc -c <"$folder/skep.deb")" -ne "$1" ]; then
    echo "the package didn't arrive whole; repeat this" >&2
    exit 1
fi
# apt reads it as a user of its own.
chmod 0755 "$folder"
run() { "$@" >"$folder/log" 2>&1 </dev/null; }
install() {
    run apt-get -q -y -o DPkg::Lock::Timeout=600 --no-install-recommends --allow-downgrades \
        install "$folder/skep.deb"
}
run dpkg --configure -a || true
# Fresh machines have no lists of packages yet.
install || { run apt-get -q update && install; } || {
    grep -E '^(E:|dpkg: error| skep : )' "$folder/log" | tail -n 3 >&2
    exit 1
}
"""
# With the token as input, and the manager's address.
JOIN = 'exec skep join - "$@"'
OWN = 'cat "${SKEP_ROOT:-}/etc/skep/agent.json"'


class Host(Protocol):
    """See `skep.machine.remote.ssh.Host`."""

    name: str

    async def look(self, script: str, *words: str, within_s: float) -> str:
        """Run a shell script as the user who has logged in; returns its output. Raises
        OperationError."""

    async def run(self, script: str, *words: str, data: bytes = b"", within_s: float) -> str:
        """Run a shell script as root, with `data` as input; returns its output. Raises
        OperationError."""


async def look(host: Host, managers: tuple[str, ...]) -> Facts:
    """Read the facts about a machine. `managers` are addresses such as 10.0.0.1:7410. Raises
    OperationError."""
    began_s = time.time()
    places = {_place(each): each for each in managers}
    text = await host.look(facts.LOOK, *places, within_s=LOOK_DEADLINE_S)
    found = facts.read(text, began_s, time.time())
    if found is None:
        raise OperationError(
            f"{host.name} has no shell that can say what it is; is it a Linux machine?"
        )
    return found._replace(manager=places.get(found.manager, ""))


def _place(address: str) -> str:
    """HOST/PORT, as bash has it."""
    name, _, port = address.rpartition(":")
    return f"{name.strip('[]')}/{port}"


async def own_id(host: Host) -> tuple[str, str]:
    """The name and id of the node that the machine is. Raises OperationError."""
    config = json.loads(await host.run(OWN, within_s=LOOK_DEADLINE_S))
    return str(config["name"]), str(config["node_id"])


async def install(host: Host, package: PackageFile) -> None:
    """Install a package. Raises OperationError."""
    size = str(len(package.data))
    await host.run(INSTALL, size, data=package.data, within_s=INSTALL_DEADLINE_S)


async def join(host: Host, token: str, manager: str, name: str | None) -> None:
    """Join the machine unless it has joined, and wait until it is ready for tasks. Raises
    OperationError."""
    words = (manager, *(("--name", name) if name else ()))
    await host.run(JOIN, *words, data=f"{token}\n".encode(), within_s=JOIN_DEADLINE_S)


def check(host: Host, found: Facts, package: PackageFile | None, managers: tuple[str, ...]) -> None:
    """Raise OperationError with all problems, before anything is changed."""
    problems = facts.problems(found, package, managers)
    if problems:
        first, *others = (f"{host.name}: {problem}" for problem in problems)
        raise OperationError(first, ErrorKind.REFUSED, others=tuple(others))
