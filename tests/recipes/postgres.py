"""The PostgreSQL recipe, and a stand-in for the official image on which it builds."""

from __future__ import annotations

import io
import os
import tarfile

from tests.recipes import etcd
from tests.recipes.deployment import Recipe
from tests.recipes.images import BASE, PATH, SUITE, debian_layer, stand_in, users_layer
from tests.recipes.writer import PASSWORD
from tests.support.hubimages import SCRIPTS
from tests.support.images import BUSYBOX, Image, layer_of
from tests.support.suite import suite_root

_PACKAGES = (*BASE, "postgresql-17")
_INSTALLABLE = ("patroni", "python3-etcd")
_USER_ID = 999
_DATA = "var/lib/postgresql/data"
# Large and unused: the JIT compiler and Perl.
_LEFT_OUT = (
    *(f"lib/x86_64-linux-gnu/{name}" for name in ("libLLVM", "libz3", "perl", "libperl", "gconv")),
    *("share/perl", "lib/postgresql/17/lib/bitcode", "lib/postgresql/17/lib/llvmjit"),
)
# The machines have no mirror, so the packages that the recipe installs are part of the stand-in.
_APT_GET = f"""#!/bin/sh
case "$*" in
update) ;;
"install -y --no-install-recommends {" ".join(_INSTALLABLE)}") busybox tar -xf /packages.tar -C / ;;
*) echo "unsupported in the stand-in: apt-get $*" >&2; exit 1 ;;
esac
"""


def build_images() -> dict[str, Image]:
    """Return stand-ins for postgres:17 and etcd."""
    owned = dict.fromkeys(("run/postgresql", "var/lib/postgresql", _DATA), _USER_ID)
    files = {
        "usr/local/bin/docker-entrypoint.sh": (SCRIPTS / "postgres-entrypoint").read_bytes(),
        "usr/local/bin/apt-get": _APT_GET.encode(),
        "usr/local/bin/busybox": BUSYBOX.read_bytes(),
        "packages.tar": _pack_installable(),
    }
    image = stand_in(
        debian_layer(_PACKAGES, left_out=_LEFT_OUT, directories=owned),
        users_layer("postgres", _USER_ID, "/var/lib/postgresql"),
        layer_of(files),
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["postgres"],
        Env=[f"{PATH}:/usr/lib/postgresql/17/bin", f"PGDATA=/{_DATA}", "LANG=C.UTF-8"],
        StopSignal="SIGINT",
        ExposedPorts={"5432/tcp": {}},
        Volumes={f"/{_DATA}": {}},
    )
    return {"postgres:17": image, **etcd.build_images()}


def _pack_installable() -> bytes:
    """Return a tar archive of the files that the installable packages add to the image."""
    base, full = suite_root(SUITE, _PACKAGES), suite_root(SUITE, (*_PACKAGES, *_INSTALLABLE))
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for path in sorted((full / "usr").rglob("*")):
            name = str(path.relative_to(full))
            if not os.path.lexists(base / name) and not name.startswith("usr/share/"):
                tar.add(path, name, recursive=False)
    return out.getvalue()


RECIPE = Recipe(
    "postgres",
    services=("pg", "etcd"),
    build_images=build_images,
    client="postgres",
    libraries=("psycopg[binary]==3.3.2",),
    files={"password.txt": f"{PASSWORD}\n"},
)
