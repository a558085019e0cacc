"""Facts about a machine that is to join, and what prevents that."""

from __future__ import annotations

import re
from typing import NamedTuple

from skep.machine.packages import PackageFile

# Certificates are valid from an hour before they are issued, and for at least an hour.
CLOCK_LIMIT_S = 1800
# The package requires it; apt reports the other requirements.
OLDEST_PYTHON = (3, 11)

# Runs as the user who has logged in, with the managers' addresses as HOST/PORT: the machine itself
# must reach one.
LOOK = r"""
PATH=$PATH:/usr/sbin:/sbin
root=${SKEP_ROOT:-}
say() { printf 'skep:%s=%s\n' "$1" "$2"; }
say clock "$(date +%s)"
say uid "$(id -u)"
say system "$(. /etc/os-release 2>/dev/null; echo "${PRETTY_NAME:-$(uname -s)}")"
say arch "$(dpkg --print-architecture 2>/dev/null)"
say machine "$(uname -m)"
say python "$(python3 -c 'import platform; print(platform.python_version())' 2>/dev/null)"
if [ -S "$root/var/run/docker.sock" ]; then say docker "$(dockerd --version 2>/dev/null)."; fi
installed=$(dpkg-query -W -f '${db:Status-Status} ${Version}' skep 2>/dev/null)
case $installed in
    "" | not-installed* | config-files*) installed=$(skep version 2>/dev/null) ;;
esac
say release "$installed"
if [ -d "$root/run/systemd/system" ]; then say systemd yes; fi
if [ -e "$root/etc/skep/agent.json" ]; then say node yes; fi
for manager in "$@"; do
    if timeout 3 bash -c 'exec 3<>"/dev/tcp/$0"' "$manager" 2>/dev/null; then
        say manager "$manager"
        break
    fi
done
"""


class Facts(NamedTuple):
    """A machine: `arch` by Debian's names, the installed `release` of Skep, the first `manager`
    that it reaches, and `clock_s`, by which its clock is ahead of ours. Unknown values are ""."""

    uid: int
    system: str
    arch: str
    machine: str
    python: str
    docker: str
    release: str
    manager: str
    clock_s: int
    has_systemd: bool
    is_node: bool


def read(text: str, began_s: float, ended_s: float) -> Facts | None:
    """Read the output of `LOOK`, which ran between these times of our clock; None if it is
    incomplete."""
    found = dict(re.findall(r"^skep:(\w+)=(.*)$", text, re.MULTILINE))
    if not {"clock", "uid", "release"} <= found.keys():
        return None
    clock_s = int(found["clock"])
    docker = found.get("docker", "")
    release = re.fullmatch(r"(?:installed|skep) (\S+)", found["release"])
    return Facts(
        uid=int(found["uid"]),
        system=found["system"],
        arch=found["arch"],
        machine=found["machine"],
        python=found["python"],
        docker=_version(docker) or ("of some version" if docker else ""),
        release=release[1] if release else "",
        manager=found.get("manager", ""),
        clock_s=int(min(0, clock_s + 1 - began_s) or max(0, clock_s - ended_s)),
        has_systemd="systemd" in found,
        is_node="node" in found,
    )


def _version(text: str) -> str:
    found = re.search(r"\d+(?:\.\d+)+", text)
    return found[0] if found else ""


def describe(of: Facts) -> str:
    """A summary in one line."""
    parts = [
        of.system,
        of.arch or of.machine,
        f"Python {of.python}" if of.python else "no Python yet",
        f"Docker {of.docker}" if of.docker else "no Docker",
        f"Skep {of.release}" if of.release else "no Skep yet",
    ]
    if of.clock_s:
        parts.append(_clock(of.clock_s))
    return ", ".join(parts)


def _clock(ahead_s: int) -> str:
    return f"its clock is {abs(ahead_s)} s {'ahead of' if ahead_s > 0 else 'behind'} ours"


def needs(of: Facts, package: PackageFile | None) -> bool:
    """Whether to install the package. On nodes, `skep upgrade` installs new releases."""
    return package is not None and package.release != of.release and not of.is_node


def problems(of: Facts, package: PackageFile | None, managers: tuple[str, ...]) -> list[str]:
    """Why the machine can't join, each with what to do."""
    found = []
    if not of.has_systemd:
        found.append("systemd doesn't run there, and nothing else would start Skep's programs")
    if package is None and not of.release:
        found.append(
            "Skep isn't installed there; name its package: --package skep_VERSION_ARCH.deb"
        )
    elif package is not None and needs(of, package):
        found += _misfits(of, package)
    if abs(of.clock_s) > CLOCK_LIMIT_S:
        found.append(
            f"{_clock(of.clock_s)}, so certificates may seem invalid there; set it, for instance "
            "by 'timedatectl set-ntp true'"
        )
    if not of.manager:
        found.append(
            f"it can't reach a manager at {' or '.join(managers)}; check the network and firewalls"
        )
    return found


def _misfits(of: Facts, package: PackageFile) -> list[str]:
    if not of.arch:
        return [
            f"{of.system} takes no Debian packages; install Skep there by hand, then repeat this"
        ]
    found = []
    if of.arch != package.arch:
        found.append(f"it is {of.arch}, and the package is for {package.arch}; name the other one")
    if of.python and tuple(map(int, of.python.split(".")[:2])) < OLDEST_PYTHON:
        oldest = ".".join(map(str, OLDEST_PYTHON))
        found.append(f"its Python is {of.python}, and Skep needs {oldest}, as Debian 12 has it")
    return found
