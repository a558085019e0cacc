"""Stand-ins for the images used in the documentation, built from Debian packages.

They have the real image names and share one large layer with PostgreSQL, nginx, Redis and the tools
that health checks call. Binaries that Debian does not package come from upstream builds: Traefik
and Gitea from conda-forge. The scripts in hubscripts/ reproduce the startup behavior of
the real images, as far as the documentation relies on it.
"""

from __future__ import annotations

import functools
import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.images import Image, image_of, layer_of
from tests.support.suite import Unavailable, suite_root
from tests.support.traefik import install_traefik

SUITE = "trixie"
PACKAGES = (
    *("postgresql-17", "nginx-light", "redis-server", "python3", "git", "curl", "wget"),
    *("bash", "dash", "coreutils", "sed", "grep", "tar", "gzip", "findutils", "util-linux"),
    *("hostname", "libc-bin", "base-passwd", "procps", "ca-certificates"),
)
SCRIPTS = Path(__file__).with_name("hubscripts")
# Excluded because they are large and unused: documentation, translations and PostgreSQL's JIT.
_LIBRARIES = "lib/x86_64-linux-gnu"
_LEFT_OUT = (
    *("share/doc", "share/man", "share/locale", "share/i18n", "share/perl", "lib/python3/"),
    *(f"{_LIBRARIES}/{name}" for name in ("libLLVM", "libz3", "perl")),
)
_USERS = {"nginx": 101, "redis": 999, "postgres": 998, "git": 1000}
_POSTGRES = "/usr/lib/postgresql/17/bin"
_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The image names that the documentation uses for the reader's application.
OWN = ("shop/web", "shop/app", "shop/tools", "shop/db")


def images(*, with_gitea: bool = False) -> dict[str, Image]:
    """Return all images by their name in the registry. Raises Unavailable."""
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
    app = image_of(common, Cmd=["shop"], Env=[_PATH], ExposedPorts={"80/tcp": {}})
    by_name = {
        **{f"library/nginx:{tag}": nginx for tag in ("latest", "1.27", "1.29")},
        "library/postgres:17": postgres,
        "library/redis:7": redis,
        "library/traefik:v3.7": _traefik(common),
        "library/caddy:2": _caddy(common),
        "prom/prometheus:latest": _prometheus(common),
        "grafana/grafana:latest": app,  # A deploy requires an image, but Debian has no Grafana.
        **{f"{name}:{tag}": app for name in OWN for tag in ("4", "5")},
    }
    if with_gitea:
        by_name |= {f"gitea/gitea:{tag}": gitea for tag, gitea in _giteas(common)}
    return by_name


def traefik_image(base: tuple[bytes, ...]) -> Image:
    """Return a Traefik image without the large Debian layer, which is slow to pull."""
    # conda-forge's build uses no libraries, but needs the dynamic loader.
    linked = subprocess.check_output(("ldd", "/bin/true"), text=True)
    paths = [word for word in linked.split() if "/ld-" in word]
    return _traefik((*base, layer_of({path[1:]: Path(path).read_bytes() for path in paths})))


@functools.cache
def _debian() -> bytes:
    root = suite_root(SUITE, PACKAGES) / "usr"
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for link in ("bin", "sbin", "lib", "lib64"):
            _add_link(tar, link, f"usr/{link}")
        for directory in ("dev", "proc", "sys", "run", "root", "srv", "data", "var/log/nginx"):
            _add_directory(tar, directory)
        _add_directory(tar, "tmp", 0o1777)
        _add_directory(tar, "var/lib/nginx")
        _add_link(tar, "var/run", "/run")
        tar.add(root, "usr", filter=_filter_entry)
        tar.add(root.parent / "etc/nginx/mime.types", "etc/nginx/mime.types")
    return out.getvalue()


def _filter_entry(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    path = entry.name.removeprefix("usr/")
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = "root"
    return None if path.startswith(_LEFT_OUT) else entry


@functools.cache
def _scripts() -> bytes:
    """Return a layer with the scripts and the files that package installation would create."""
    users = "".join(f"{name}:x:{number}:{number}::/:/bin/sh\n" for name, number in _USERS.items())
    groups = "".join(f"{name}:x:{number}:\n" for name, number in _USERS.items())
    files = {
        "etc/passwd": f"root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n{users}",
        "etc/group": f"root:x:0:\nnogroup:x:65534:\n{groups}",
        "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    }
    contents = {path: text.encode() for path, text in files.items()}
    paths = {
        "nginx.conf": "etc/nginx/nginx.conf",
        "default.conf": "etc/nginx/conf.d/default.conf",
        "docker-entrypoint.sh": "docker-entrypoint.sh",
    }
    for script in SCRIPTS.iterdir():
        contents[paths.get(script.name, f"usr/local/bin/{script.name}")] = script.read_bytes()
    # Commands that the documentation runs in the reader's images.
    for name in ("migrate", "register", "deregister", "backup", "prune-images"):
        contents[f"usr/local/bin/{name}"] = b'#!/bin/sh\necho "$0 $*"\n'
    contents["thumbs.py"] = b"print('40 thumbnails')\n"
    return layer_of(contents)


def _traefik(common: tuple[bytes, ...]) -> Image:
    binary = Path(install_traefik())
    layer = layer_of({"usr/local/bin/traefik": binary.read_bytes()})
    return image_of(
        (*common, layer), Entrypoint=["/docker-entrypoint.sh"], Cmd=["traefik"], Env=[_PATH]
    )


def _caddy(common: tuple[bytes, ...]) -> Image:
    binary = suite_root(SUITE, ["caddy"]) / "usr/bin/caddy"
    layer = layer_of({"usr/bin/caddy": binary.read_bytes()})
    return image_of(
        (*common, layer), Cmd=["caddy", "run"], Env=[_PATH], ExposedPorts={"80/tcp": {}}
    )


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
    """Yield two Gitea releases that differ only in their tag."""
    layer = layer_of({"usr/local/bin/gitea": _gitea().read_bytes()})
    for tag in ("1.25", "1.26"):
        yield (
            tag,
            image_of(
                (*common, layer),
                Entrypoint=["gitea-entrypoint"],
                Cmd=["gitea", "web"],
                Env=[_PATH, "GITEA_CUSTOM=/data/gitea", f"GITEA_TAG={tag}"],
                ExposedPorts={"3000/tcp": {}},
                Volumes={"/data": {}},
            ),
        )


def _gitea() -> Path:
    """Return the path of the Gitea binary, downloading it with micromamba on first use."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    prefix = cache / "gitea"
    if not (prefix / "bin/gitea").exists():
        if shutil.which("micromamba") is None:
            raise Unavailable("requires micromamba to download Gitea")
        command = ("micromamba", "create", "--yes", "--quiet", "--prefix", prefix)
        subprocess.run((*command, "--channel", "conda-forge", "gitea"), check=True)
    return prefix / "bin/gitea"


def _add_directory(tar: tarfile.TarFile, name: str, mode: int = 0o755) -> None:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode = tarfile.DIRTYPE, mode
    tar.addfile(entry)


def _add_link(tar: tarfile.TarFile, name: str, target: str) -> None:
    link = tarfile.TarInfo(name)
    link.type, link.linkname = tarfile.SYMTYPE, target
    tar.addfile(link)
