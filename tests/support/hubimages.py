"""The images that the documentation names, under their real names, made of Debian's programs.

All have one large layer in common, with PostgreSQL, nginx, Redis and the tools that health checks
call. Programs that Debian lacks come from where their makers' builds can be had: Traefik from
PyPI, and Gitea from conda-forge. What the real images do at their start, as far as the pages rely
on it, is done by the scripts in hubscripts/.
"""

from __future__ import annotations

import functools
import io
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.images import Image, image_of, layer_of
from tests.support.suite import Unavailable, suite_root

SUITE = "trixie"
PACKAGES = (
    *("postgresql-17", "nginx-light", "redis-server", "python3", "git", "curl", "wget"),
    *("bash", "dash", "coreutils", "sed", "grep", "tar", "gzip", "findutils", "util-linux"),
    *("hostname", "libc-bin", "base-passwd", "procps", "ca-certificates"),
)
SCRIPTS = Path(__file__).with_name("hubscripts")
# Large, and not needed: documents, translations, and what compiles PostgreSQL's queries.
_LIBRARIES = "lib/x86_64-linux-gnu"
_LEFT_OUT = (
    *("share/doc", "share/man", "share/locale", "share/i18n", "share/perl", "lib/python3/"),
    *(f"{_LIBRARIES}/{name}" for name in ("libLLVM", "libz3", "perl")),
)
_USERS = {"nginx": 101, "redis": 999, "postgres": 998, "git": 1000}
_POSTGRES = "/usr/lib/postgresql/17/bin"
_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# What the programs of a reader's own application may be called.
OWN = ("shop/web", "shop/app", "shop/tools", "shop/db")


def images(*, with_gitea: bool = False) -> dict[str, Image]:
    """All images by their names, as a registry has them. Raises Unavailable."""
    common = (_debian(), _scripts())
    nginx = image_of(
        common,
        Entrypoint=["/docker-entrypoint.sh"],
        Cmd=["nginx", "-g", "daemon off;"],
        Env=[_PATH],
        StopSignal="SIGQUIT",
        ExposedPorts={"80/tcp": {}},
    )
    postgres = image_of(
        common,
        Entrypoint=["postgres-entrypoint"],
        Cmd=["postgres"],
        Env=[f"PATH={_POSTGRES}:{_PATH[5:]}", "PGDATA=/var/lib/postgresql/data"],
        StopSignal="SIGINT",
        ExposedPorts={"5432/tcp": {}},
        Volumes={"/var/lib/postgresql/data": {}},
    )
    redis = image_of(
        common,
        Cmd=["redis-server", "--bind", "0.0.0.0", "--protected-mode", "no"],
        Env=[_PATH],
        ExposedPorts={"6379/tcp": {}},
    )
    own = image_of(common, Cmd=["shop"], Env=[_PATH], ExposedPorts={"80/tcp": {}})
    found = {
        **{f"library/nginx:{tag}": nginx for tag in ("latest", "1.27", "1.29")},
        "library/postgres:17": postgres,
        "library/redis:7": redis,
        "library/traefik:v3.7": _traefik(common),
        "library/caddy:2": _caddy(common),
        "prom/prometheus:latest": _prometheus(common),
        **{f"{name}:{tag}": own for name in OWN for tag in ("4", "5")},
    }
    if with_gitea:
        found |= {f"gitea/gitea:{tag}": gitea for tag, gitea in _giteas(common)}
    return found


@functools.cache
def _debian() -> bytes:
    root = suite_root(SUITE, PACKAGES) / "usr"
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for link in ("bin", "sbin", "lib", "lib64"):
            _add_link(tar, link, f"usr/{link}")
        for folder in ("dev", "proc", "sys", "run", "root", "srv", "data", "var/log/nginx"):
            _add_folder(tar, folder)
        _add_folder(tar, "tmp", 0o1777)
        _add_folder(tar, "var/lib/nginx")
        _add_link(tar, "var/run", "/run")
        tar.add(root, "usr", filter=_wanted)
        tar.add(root.parent / "etc/nginx/mime.types", "etc/nginx/mime.types")
    return out.getvalue()


def _wanted(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    place = entry.name.removeprefix("usr/")
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = "root"
    return None if place.startswith(_LEFT_OUT) else entry


@functools.cache
def _scripts() -> bytes:
    """What packages write when they are installed, and the scripts."""
    people = "".join(f"{name}:x:{number}:{number}::/:/bin/sh\n" for name, number in _USERS.items())
    groups = "".join(f"{name}:x:{number}:\n" for name, number in _USERS.items())
    files = {
        "etc/passwd": f"root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n{people}",
        "etc/group": f"root:x:0:\nnogroup:x:65534:\n{groups}",
        "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    }
    found = {path: text.encode() for path, text in files.items()}
    places = {
        "nginx.conf": "etc/nginx/nginx.conf",
        "default.conf": "etc/nginx/conf.d/default.conf",
        "docker-entrypoint.sh": "docker-entrypoint.sh",
    }
    for script in SCRIPTS.iterdir():
        found[places.get(script.name, f"usr/local/bin/{script.name}")] = script.read_bytes()
    # Commands that the pages run in the reader's images.
    for name in ("migrate", "register", "deregister", "backup", "prune-images"):
        found[f"usr/local/bin/{name}"] = b'#!/bin/sh\necho "$0 $*"\n'
    found["thumbs.py"] = b"print('40 thumbnails')\n"
    return layer_of(found)


def _traefik(common: tuple[bytes, ...]) -> Image:
    program = Path(sys.executable).with_name("traefik")
    own = layer_of({"usr/local/bin/traefik": program.read_bytes()})
    return image_of(
        (*common, own), Entrypoint=["/docker-entrypoint.sh"], Cmd=["traefik"], Env=[_PATH]
    )


def _caddy(common: tuple[bytes, ...]) -> Image:
    program = suite_root(SUITE, ["caddy"]) / "usr/bin/caddy"
    own = layer_of({"usr/bin/caddy": program.read_bytes()})
    return image_of((*common, own), Cmd=["caddy", "run"], Env=[_PATH], ExposedPorts={"80/tcp": {}})


def _prometheus(common: tuple[bytes, ...]) -> Image:
    root = suite_root(SUITE, ["prometheus", "promtool"])
    paths = ("usr/bin/prometheus", "usr/bin/promtool")
    return image_of(
        (*common, layer_of({path: (root / path).read_bytes() for path in paths})),
        Entrypoint=["prometheus"],
        Cmd=["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
        Env=[_PATH],
    )


def _giteas(common: tuple[bytes, ...]) -> Iterator[tuple[str, Image]]:
    """Two releases, of which the second has another label only."""
    own = layer_of({"usr/local/bin/gitea": _gitea().read_bytes()})
    for tag in ("1.25", "1.26"):
        yield (
            tag,
            image_of(
                (*common, own),
                Entrypoint=["gitea-entrypoint"],
                Cmd=["gitea", "web"],
                Env=[_PATH, "GITEA_CUSTOM=/data/gitea", f"GITEA_TAG={tag}"],
                ExposedPorts={"3000/tcp": {}},
                Volumes={"/data": {}},
            ),
        )


def _gitea() -> Path:
    """The program, which micromamba downloads once."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    folder = cache / "gitea"
    if not (folder / "bin/gitea").exists():
        if shutil.which("micromamba") is None:
            raise Unavailable("needs micromamba, for Gitea")
        command = ("micromamba", "create", "--yes", "--quiet", "--prefix", folder)
        subprocess.run((*command, "--channel", "conda-forge", "gitea"), check=True)
    return folder / "bin/gitea"


def _add_folder(tar: tarfile.TarFile, name: str, mode: int = 0o755) -> None:
    folder = tarfile.TarInfo(name)
    folder.type, folder.mode = tarfile.DIRTYPE, mode
    tar.addfile(folder)


def _add_link(tar: tarfile.TarFile, name: str, target: str) -> None:
    link = tarfile.TarInfo(name)
    link.type, link.linkname = tarfile.SYMTYPE, target
    tar.addfile(link)
