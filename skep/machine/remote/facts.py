"""Facts about a machine that is about to become a node, and preflight checks on them."""

from __future__ import annotations

import contextlib
import json
import re
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from skep.domain.address import is_plain_ip
from skep.explain.text import printable
from skep.machine.packages import PackageFile
from skep.machine.remote.sources import SourceBundle
from skep.runtime.hostnet import Route

# Certificates are backdated by an hour and are valid for at least an hour.
MAX_CLOCK_SKEW_S = 1800
# Required by the package. apt reports any other missing requirements.
MIN_PYTHON = (3, 11)

# The scripts that change a machine hold this lock. They outlive an interrupted command.
LOCK_FILE = '"${SKEP_ROOT:-}/run/skep-setup.lock"'

# Runs as the login user. The argument is the IP address of a manager, or any external address.
PROBE_SCRIPT = (
    f"[ ! -e {LOCK_FILE} ] || flock {LOCK_FILE} true"
    + r"""
root=${SKEP_ROOT:-}
PATH=$PATH:$root/usr/sbin:$root/sbin
say() { printf 'skep:%s=%s\n' "$1" "$2"; }
say clock "$(date +%s)"
say uid "$(id -u)"
say system "$(. /etc/os-release 2>/dev/null; echo "${PRETTY_NAME:-$(uname -s)}")"
say arch "$(dpkg --print-architecture 2>/dev/null)"
say machine "$(uname -m)"
say hostname "$(uname -n)"
say python "$(python3 -c 'import platform; print(platform.python_version())' 2>/dev/null)"
if [ -S "$root/var/run/docker.sock" ]; then say docker "$(dockerd --version 2>/dev/null)."; fi
# Setup completes an interrupted installation of the distribution's engine.
case $(dpkg-query -W -f '${db:Status-Status}' docker.io 2>/dev/null) in
    half-* | unpacked) ;;
    *) if command -v dockerd >/dev/null; then say dockerd yes; fi ;;
esac
if command -v podman >/dev/null; then say podman yes; fi
installed=$(dpkg-query -W -f '${db:Status-Status} ${Version}' skep 2>/dev/null)
case $installed in
    "" | not-installed* | config-files*) installed=$(skep version 2>/dev/null) ;;
esac
say release "$installed"
if [ -d "$root/run/systemd/system" ]; then say systemd yes; fi
if [ -e "$root/etc/skep/agent.json" ]; then say node yes; fi
say routes "$(ip -4 -json route show table all 2>/dev/null | head -c 1000000)"
route=$(ip route get "$1" 2>/dev/null)
field() { echo "$route" | sed -n "s/.* $1 \([^ ]*\).*/\1/p"; }
say address "$(field src)"
if grep -qs '^ENABLED=yes' "$root/etc/ufw/ufw.conf" && command -v ufw >/dev/null; then
    say firewall ufw
elif systemctl is-active --quiet firewalld 2>/dev/null; then
    say firewall firewalld
    say zone "$(firewall-cmd --get-zone-of-interface "$(field dev)" 2>/dev/null)"
fi
"""
)


class Facts(NamedTuple):
    """Facts about a remote machine. Unknown values are empty strings."""

    uid: int
    system: str
    arch: str
    """Debian architecture name."""
    machine: str
    python: str
    docker: str
    release: str
    """Installed version of Skep."""
    clock_skew_s: int
    """Seconds by which the machine's clock is ahead of the local clock."""
    has_systemd: bool
    is_node: bool
    routes: tuple[Route, ...] = ()
    address: str = ""
    """The local IP address from which the machine reaches the probe's argument."""
    has_dockerd: bool = False
    """Whether Docker is installed. `docker` is set only if it also has its usual socket."""
    has_podman: bool = False
    firewall: str = ""
    """The active firewall, if it is ufw or firewalld."""
    zone: str = ""
    """firewalld's zone of the interface that has `address`."""
    hostname: str = ""
    """The hostname without its domain, which is the default name of a node."""


def read(text: str, started_at_s: float, finished_at_s: float) -> Facts | None:
    """Parse the output of `PROBE_SCRIPT`, or return None if it is incomplete.

    The two timestamps are the local times at which the script started and finished.
    """
    values = dict(re.findall(r"^skep:(\w+)=(.*)$", text, re.MULTILINE))
    if not {"clock", "uid", "release"} <= values.keys():
        return None
    clock_s = int(values["clock"])
    docker = values.get("docker", "")
    release = re.fullmatch(r"(?:installed|skep) (\S+)", values["release"])
    return Facts(
        uid=int(values["uid"]),
        system=printable(values["system"]),
        arch=values["arch"],
        machine=values["machine"],
        python=values["python"],
        docker=_version(docker) or ("(unknown version)" if docker else ""),
        release=release[1] if release else "",
        clock_skew_s=int(min(0, clock_s + 1 - started_at_s) or max(0, clock_s - finished_at_s)),
        has_systemd="systemd" in values,
        is_node="node" in values,
        routes=_parse_routes(values.get("routes", "")),
        address=address if is_plain_ip(address := values.get("address", "")) else "",
        has_dockerd="dockerd" in values,
        has_podman="podman" in values,
        firewall=values.get("firewall", ""),
        zone=values.get("zone", ""),
        hostname=values.get("hostname", "").partition(".")[0],
    )


def _parse_routes(text: str) -> tuple[Route, ...]:
    """Parse the output of `ip -json route`. After an error, only `skep join` checks the routes."""
    routes = []
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
        for item in json.loads(text):
            if (kind := item.get("type", "unicast")) in ("unicast", "local"):
                destination = IPv4Network(item["dst"].replace("default", "0.0.0.0/0"))
                gateway = str(IPv4Address(item["gateway"])) if "gateway" in item else ""
                interface = printable(item.get("dev", ""))
                routes.append(Route(destination, interface, gateway, kind == "local"))
    return tuple(routes)


def _version(text: str) -> str:
    match = re.search(r"\d+(?:\.\d+)+", text)
    return match[0] if match else ""


def describe(facts: Facts) -> str:
    """Return a one-line summary of the machine."""
    parts = [
        facts.system,
        facts.arch or facts.machine,
        f"Python {facts.python}" if facts.python else "no Python",
        f"Docker {facts.docker}" if facts.docker else "no Docker",
        f"Skep {facts.release}" if facts.release else "Skep not installed",
    ]
    if facts.firewall:
        parts.append(f"{facts.firewall} active")
    if facts.clock_skew_s:
        parts.append(_describe_skew(facts.clock_skew_s))
    return ", ".join(parts)


def _describe_skew(ahead_s: int) -> str:
    return (
        f"its clock is {abs(ahead_s)} s {'ahead of' if ahead_s > 0 else 'behind'} the local clock"
    )


def can_install_docker(facts: Facts) -> bool:
    """Return whether the machine has no engine, and would use one that is installed now."""
    has_engine = facts.docker or facts.has_dockerd or facts.has_podman
    return bool(facts.arch) and not has_engine and not facts.is_node


def problems(facts: Facts, package: PackageFile | SourceBundle | None) -> list[str]:
    """Return the problems that prevent installing `package` and becoming a node, with remedies."""
    reasons = []
    if not facts.has_systemd:
        reasons.append("systemd is not running, but it is required to start Skep's daemons")
    if package is not None:
        reasons += _package_problems(facts, package)
    if facts.has_dockerd and not facts.docker and not facts.is_node:
        reasons.append(
            "Docker is installed, but /var/run/docker.sock does not exist; start Docker, for "
            "example with 'systemctl enable --now docker', or remove it"
        )
    if abs(facts.clock_skew_s) > MAX_CLOCK_SKEW_S:
        reasons.append(
            f"{_describe_skew(facts.clock_skew_s)}, so certificates may appear invalid; set the "
            "clock, for example with 'timedatectl set-ntp true'"
        )
    return reasons


def _package_problems(facts: Facts, package: PackageFile | SourceBundle) -> list[str]:
    if not facts.arch:
        return [
            f"{facts.system} does not support Debian packages; install Skep manually, then try "
            "again"
        ]
    reasons = []
    if isinstance(package, PackageFile) and facts.arch != package.arch:
        reasons.append(
            f"the machine is {facts.arch}, but the package is for {package.arch}; use a matching "
            "package"
        )
    if facts.python and tuple(map(int, facts.python.split(".")[:2])) < MIN_PYTHON:
        minimum = ".".join(map(str, MIN_PYTHON))
        reasons.append(
            f"Python {facts.python} is installed, but Skep requires {minimum} or later, as in "
            "Debian 12"
        )
    return reasons
