"""Generate cloud-init user data that joins a virtual machine to a cluster on first boot.

The join runs in a systemd unit, because cloud-init tries only once and the network or the managers
may be down. The unit deletes the token after it succeeds.
"""

from __future__ import annotations

import re
import shlex
import urllib.parse
from textwrap import indent
from typing import NamedTuple

from skep.errors import ErrorKind, OperationError

_CONFIG_DIR = "/etc/skep"
_HEAD = """\
#cloud-config
# Anyone with this token can join the cluster, and any process on this machine can read it from the
# metadata service. After all machines have joined, revoke it: 'skep join-token worker --rotate'.
"""
_UNIT = f"""\
[Unit]
Description=Join a Skep cluster
ConditionPathExists={_CONFIG_DIR}/join-token
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=oneshot
ExecStart=/bin/sh {_CONFIG_DIR}/join
TimeoutStartSec=1800
Restart=on-failure
RestartSec=10

[Install]
WantedBy=multi-user.target
"""
_INSTALL = """\
if [ "$(dpkg-query -W -f '${{db:Status-Status}}' skep 2>/dev/null)" != installed ]; then
    directory=$(mktemp -d /var/tmp/skep.XXXXXX)
    trap 'rm -rf "$directory"' EXIT
    chmod 0755 "$directory"
    cd "$directory"
    python3 -c 'import sys, urllib.request as u; u.urlretrieve(sys.argv[1], "skep.deb")' {url}
{check}    export DEBIAN_FRONTEND=noninteractive
    apt-get -q update || true
    apt-get -q -y -o DPkg::Lock::Timeout=600 --no-install-recommends install ./skep.deb
    apt-get -q -y -o DPkg::Lock::Timeout=600 --no-install-recommends --no-upgrade \
install restic rsync openssh-client || true
fi
"""
_CHECK = """\
    echo "{digest}  skep.deb" | sha256sum --check --quiet
"""
_JOIN = """\
for manager in {managers}; do
    if skep join - "$manager"{flags} <{directory}/join-token; then
        rm {directory}/join-token {directory}/join
        systemctl disable --quiet skep-join
        exit 0
    fi
done
exit 1
"""


class PackageSource(NamedTuple):
    """A package URL and its optional hex SHA-256 digest."""

    url: str
    digest: str


def parse_source(text: str) -> PackageSource:
    """Parse a source of the form URL#sha256=DIGEST. Raise OperationError if it is invalid."""
    url, _, fragment = text.partition("#")
    parts = urllib.parse.urlsplit(url)
    if parts.scheme not in ("https", "http") or not parts.netloc or not url.isprintable():
        raise OperationError(
            f"invalid --package {text}: must be https://HOST/FILE.deb", ErrorKind.INVALID
        )
    digest = fragment.removeprefix("sha256=")
    if "#" in text and not re.fullmatch("[0-9a-f]{64}", digest):
        raise OperationError(
            f"invalid --package {text}: the fragment must be sha256= followed by 64 hex "
            "digits, as printed by sha256sum",
            ErrorKind.INVALID,
        )
    if parts.scheme == "http" and not digest:
        raise OperationError(
            "--package: http does not protect the package from tampering; use https, or "
            "append #sha256=DIGEST with the digest printed by sha256sum",
            ErrorKind.INVALID,
        )
    return PackageSource(url, digest)


def user_data(
    token: str,
    managers: tuple[str, ...],
    source: PackageSource | None,
    flags: tuple[str, ...] = (),
) -> str:
    """Return user data that installs Skep from `source`, if given, and joins as a worker.

    `flags` are additional arguments of `skep join`.
    """
    script = "set -e\n"
    if source is not None:
        check = _CHECK.format(digest=source.digest) if source.digest else ""
        script += _INSTALL.format(url=shlex.quote(source.url), check=check)
    quoted = "".join(f" {shlex.quote(flag)}" for flag in flags)
    script += _JOIN.format(managers=shlex.join(managers), flags=quoted, directory=_CONFIG_DIR)
    return (
        _HEAD
        + "write_files:\n"
        + _file(f"{_CONFIG_DIR}/join-token", f"{token}\n")
        + _file(f"{_CONFIG_DIR}/join", script)
        + _file("/etc/systemd/system/skep-join.service", _UNIT, "0644")
        + "runcmd:\n"
        + "  - [systemctl, daemon-reload]\n"
        + "  - [systemctl, enable, --now, --no-block, skep-join]\n"
    )


def _file(path: str, text: str, mode: str = "0600") -> str:
    head = f'  - path: {path}\n    permissions: "{mode}"\n    content: |\n'
    return head + indent(text, " " * 6)
