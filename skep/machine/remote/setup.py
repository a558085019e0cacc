"""The steps that make a machine a node over SSH. Each can be repeated after an interruption."""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Sequence

import msgspec

from skep.domain.compatibility import is_same_series
from skep.domain.identity import IssuedIdentity
from skep.domain.rows.nodes import NodeRole
from skep.errors import ErrorKind, OperationError
from skep.machine.packages import PackageFile
from skep.machine.remote import facts, firewall, sources
from skep.machine.remote.facts import Facts
from skep.machine.remote.sources import SourceBundle
from skep.machine.remote.ssh import Host, Result

Package = PackageFile | SourceBundle

QUERY_DEADLINE_S = 60.0
# Allows for a slow connection, and for a machine that is still installing OS updates.
INSTALL_DEADLINE_S = 1800.0
# Longer than the deadlines of `skep init` and `skep join` themselves.
START_DEADLINE_S = 360.0

_LOCK = f"exec 8>{facts.LOCK_FILE} && flock 8\n"
# apt writes to a file, so that it continues if the connection drops. A previously interrupted
# installation is completed first. No package is removed, and needrestart restarts no service.
_APT = r"""
set -e
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 LC_ALL=C.UTF-8
directory=$(mktemp -d /var/tmp/skep.XXXXXX)
trap 'rm -rf "$directory"' EXIT
# A new machine often installs updates for minutes, and apt waits for only some of its locks.
run() {
    for _ in $(seq 300); do
        if "$@" >"$directory/log" 2>&1 </dev/null 8>&-; then return; fi
        grep -Eq 'Could not get lock|locked by' "$directory/log" || break
        sleep 2
    done
    return 1
}
# A new machine has no package lists yet. An unrelated repository may be unreachable.
install() {
    set -- apt-get -q -y --no-install-recommends --no-remove install "$@"
    run "$@" || { run apt-get -q update || true; run "$@"; }
}
fail() {
    grep -E '^(E:|dpkg: error| [a-z.]* : )' "$directory/log" | tail -n 3 >&2
    echo "$1" >&2
    exit 1
}
run dpkg --configure -a || true
"""
# The arguments are "-" and the size of a package on stdin, or the path of a package.
INSTALL = (
    _LOCK
    + _APT
    + r"""
cat "$1" >"$directory/skep.deb"
if [ "$1" = - ] && [ "$(wc -c <"$directory/skep.deb")" -ne "$2" ]; then
    echo "the package upload was incomplete; try again" >&2
    exit 1
fi
# apt reads the package as an unprivileged user.
chmod 0755 "$directory"
install --allow-downgrades "$directory/skep.deb" || fail "apt cannot install Skep's package"
# Only backups and volume moves need these packages, and they report a missing one.
install --no-upgrade restic rsync openssh-client || true
"""
)
# Newer distributions have separate packages for the CLI and its builder.
INSTALL_DOCKER = (
    _LOCK
    + _APT
    + r"""
run apt-get -q update || true
set -- docker.io ca-certificates
for name in docker-cli docker-buildx; do
    if apt-cache policy "$name" | grep -q 'Candidate: [0-9]'; then set -- "$@" "$name"; fi
done
if grep -qs Y /sys/module/apparmor/parameters/enabled; then set -- "$@" apparmor; fi
install --no-upgrade "$@" || fail "apt cannot install Docker; install it yourself, then try again"
run systemctl enable --now docker || fail "Docker does not start; see 'journalctl -u docker'"
"""
)
# Prints the first of the arguments, each HOST/PORT, that accepts a connection.
FIND_MANAGER = r"""
for manager in "$@"; do
    if timeout 3 bash -c 'exec 3<>"/dev/tcp/$0"' "$manager" 2>/dev/null; then
        echo "$manager"
        break
    fi
done
"""
READ_AGENT_CONFIG = 'cat "${SKEP_ROOT:-}/etc/skep/agent.json"'
# `skep init` writes manager.json after agent.json, and before it starts the agent.
READ_JOINED_ROLE = r"""
root=${SKEP_ROOT:-}
if [ -e "$root/etc/skep/manager.json" ]; then
    if grep -q '"joins": *true' "$root/etc/skep/manager.json"; then echo manager; fi
elif [ -d "$root/var/lib/skep-agent/agent" ]; then
    echo worker
fi
"""
_SKEP = f'{_LOCK}skep "$@" 8>&-'
_ADMIN = '"${SKEP_ROOT:-}/opt/skep/bin/python3" -P -m skep.machine.admin "$@"'


class ManagerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A manager's description of itself."""

    cluster_id: str
    cluster_name: str
    control_address: str
    """The address at which the manager's own machine reaches it."""


async def gather_facts(host: Host, toward: str) -> Facts:
    """Gather facts about a machine, once no earlier setup is running on it.

    `toward` is the IP address of a machine with which it will communicate.

    Raises:
        OperationError: The probe script failed, or its output is incomplete.
    """
    started_at_s = time.time()
    result = await host.run_as_user(facts.PROBE_SCRIPT, toward, timeout_s=INSTALL_DEADLINE_S)
    host_facts = facts.read(result.stdout.decode(errors="replace"), started_at_s, time.time())
    if host_facts is None:
        raise OperationError(
            f"cannot identify the system on {host.name}; check that it runs Linux and has a shell"
        )
    return host_facts


def select_package(
    host_facts: Facts, given: PackageFile | None, releases: Collection[str]
) -> Package | None:
    """Return what to install on a machine, or None if it keeps its release, as nodes always do.

    Args:
        host_facts: The machine's facts.
        given: The value of --package.
        releases: The releases that the cluster runs. If it is empty, any release is accepted.

    Raises:
        OperationError: No package is available, or it contains an unsuitable release.
    """

    def is_suitable(release: str) -> bool:
        return not releases or any(is_same_series(release, other) for other in releases)

    installed = host_facts.release
    if host_facts.is_node or (given is None and installed and is_suitable(installed)):
        return None
    package = given or sources.pack(sources.find_sources())
    if not is_suitable(package.release):
        raise OperationError(
            f"{'the package' if given else 'the clone of this client'} contains Skep "
            f"{package.release}, but the cluster needs {max(releases)}; specify a package of that "
            "release with --package. To change the release of a cluster, use 'skep upgrade'",
            ErrorKind.REFUSED,
        )
    return None if package.release == installed else package


async def find_manager(host: Host, managers: Sequence[str]) -> str:
    """Return the first address that the machine can reach. Raise OperationError if none."""
    addresses = {_to_bash_address(address): address for address in managers}
    result = await host.run_as_user(FIND_MANAGER, *addresses, timeout_s=QUERY_DEADLINE_S)
    if manager := addresses.get(result.stdout.decode(errors="replace").strip()):
        return manager
    raise OperationError(
        f"{host.name}: cannot reach a manager at {' or '.join(managers)}; check the network and "
        "firewalls, then run this command again",
        ErrorKind.REFUSED,
    )


def _to_bash_address(address: str) -> str:
    """Convert an address to the HOST/PORT form that bash's /dev/tcp uses."""
    name, _, port = address.rpartition(":")
    return f"{name.strip('[]')}/{port}"


async def read_node_identity(host: Host) -> tuple[str, str]:
    """Return the node name and ID of a machine that has joined a cluster."""
    config = json.loads((await host.run(READ_AGENT_CONFIG, timeout_s=QUERY_DEADLINE_S)).stdout)
    return str(config["name"]), str(config["node_id"])


async def read_joined_role(host: Host) -> NodeRole | None:
    """Return the role of a node that has joined, or None if `skep init` set it up, even partly."""
    result = await host.run(READ_JOINED_ROLE, timeout_s=QUERY_DEADLINE_S)
    return NodeRole(role) if (role := result.stdout.decode().strip()) else None


async def add_firewall_rules(host: Host, commands: Sequence[str]) -> None:
    """Run the result of `firewall.list_commands`. Raise OperationError on failure."""
    await host.run(_LOCK + firewall.format_script(commands), timeout_s=INSTALL_DEADLINE_S)


async def build(host: Host, bundle: SourceBundle) -> str:
    """Build the package on a machine, and return its path there. Raises OperationError."""
    result = await host.run(sources.BUILD, data=bundle.data, timeout_s=INSTALL_DEADLINE_S)
    return result.stdout.decode(errors="replace").splitlines()[-1]


async def download(host: Host, path: str) -> bytes:
    """Return the contents of a file on a machine. Raise OperationError on failure."""
    return (await host.run('cat "$1"', path, timeout_s=INSTALL_DEADLINE_S)).stdout


async def install(host: Host, package: PackageFile | str) -> None:
    """Upload and install a package, or install the result of `build`. Raises OperationError."""
    if isinstance(package, str):
        await host.run(INSTALL, package, timeout_s=INSTALL_DEADLINE_S)
    else:
        size = str(len(package.data))
        await host.run(INSTALL, "-", size, data=package.data, timeout_s=INSTALL_DEADLINE_S)


async def install_docker(host: Host) -> None:
    """Install and start the distribution's Docker engine. Raise OperationError on failure."""
    await host.run(INSTALL_DOCKER, timeout_s=INSTALL_DEADLINE_S)


async def init(host: Host, flags: Sequence[str]) -> Result:
    """Run `skep init` on the machine. Raise OperationError on failure."""
    return await host.run(_SKEP, "init", "--quiet", *flags, timeout_s=START_DEADLINE_S)


async def join(host: Host, token: str, manager: str, flags: Sequence[str]) -> Result:
    """Run `skep join` on the machine. Raise OperationError on failure."""
    data = f"{token}\n".encode()
    return await host.run(
        _SKEP, "join", "-", manager, *flags, data=data, timeout_s=START_DEADLINE_S
    )


async def describe_manager(host: Host) -> ManagerInfo:
    """Query the machine's manager. Raise OperationError on failure."""
    result = await host.run(_ADMIN, timeout_s=QUERY_DEADLINE_S)
    return msgspec.json.decode(result.stdout, type=ManagerInfo)


async def create_admin(host: Host, name: str, public_key: bytes) -> IssuedIdentity:
    """Have the machine's manager certify a key; see `skep.machine.admin`. Raises OperationError."""
    result = await host.run(_ADMIN, name, data=public_key, timeout_s=QUERY_DEADLINE_S)
    return msgspec.json.decode(result.stdout, type=IssuedIdentity)
