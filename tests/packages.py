"""The Debian packages that tests need. `python3 -m tests.packages` installs the `COMMON` tools.

This module only imports the standard library, so that `.ci/run` can use it before `.venv` exists.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

APT_INSTALL = Path(__file__).resolve().parent.parent / "deploy/apt-install"
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
_NGINX_STREAM = "/usr/lib/nginx/modules/ngx_stream_module.so"

COMMON = (
    *("dockerd", "docker-compose", "debootstrap", "ip", "nft"),
    *("busybox", "tini"),  # Test images are built from them.
    "wireguard-go",  # Encrypts networks on kernels without WireGuard.
    "sshd",  # Contexts that reach their managers over SSH.
    "strace",  # Verifies that managers sync before they respond.
    *("pebble", "glusterd", "restic", "rsync"),  # Certificates, shared volumes, backups and moves.
    *("lego", "knotd"),  # Wildcard certificates.
    *("wrk", "iperf3", "nginx", "wg"),  # Benchmarks.
    _KEYRING,  # Verifies the packages of other Debian releases.
)
"""Tools for every suite that requires root."""
OPTIONAL = (
    "cc",
    "dig",
    "dnsmasq",
    "fish",
    "gpg",
    "micromamba",
    "musl-gcc",
    "npm",
    "ssh-keygen",
    "systemd-analyze",
    "zsh",
    *("etcd", "haproxy", _NGINX_STREAM),  # The baselines of benchmarks.
)
"""Tools that only a few tests need. To keep CI short, only a recording run requires them."""

# The packages of the tools that have a different name.
_PACKAGES = {
    _KEYRING: "debian-archive-keyring",
    _NGINX_STREAM: "libnginx-mod-stream",
    "aarch64-linux-gnu-strip": "binutils-aarch64-linux-gnu",
    "busybox": "busybox-static",
    "cc": "gcc libc6-dev",
    "chromedriver": "chromium chromium-driver",
    "dig": "bind9-dnsutils",
    "dnsmasq": "dnsmasq-base",
    "dockerd": "docker.io",
    "etcd": "etcd-server",
    "glusterd": "glusterfs-server",
    "gpg": "gnupg",
    "img2webp": "webp",
    "ip": "iproute2",
    "javac": "default-jdk-headless",
    "knotd": "knot",
    "mkfs.ext4": "e2fsprogs",
    "musl-gcc": "musl-tools",
    "nft": "nftables",
    "nginx": "nginx-light",
    "pg_lsclusters": "postgresql",
    "ssh-keygen": "openssh-client",
    "sshd": "openssh-server",
    "systemd-analyze": "systemd",
    "systemd-nspawn": "systemd-container",
    "wg": "wireguard-tools",
    "x86_64-linux-gnu-strip": "binutils-x86-64-linux-gnu",
    "wine": "wine wine64",
}


def is_root_on_debian() -> bool:
    """Return whether this process can install packages."""
    return os.geteuid() == 0 and shutil.which("apt-get") is not None


def list_missing(tools: Iterable[str]) -> list[str]:
    """Return the packages of the missing tools. A tool is an executable or an absolute path."""
    missing = (tool for tool in tools if not shutil.which(tool, os.F_OK))
    return [package for tool in missing for package in _PACKAGES.get(tool, tool).split()]


def install(tools: Iterable[str]) -> None:
    """Install the missing tools that this machine can install."""
    # Debian does not package micromamba.
    packages = list_missing(tool for tool in tools if tool != "micromamba")
    if not packages or not is_root_on_debian():
        return
    print(f"== installing {' '.join(packages)}", flush=True)
    subprocess.call((APT_INSTALL, *packages))


if __name__ == "__main__":
    install(COMMON)
