"""The PostgreSQL recipe, and a stand-in for the official image on which it builds."""

from __future__ import annotations

import subprocess

from tests.recipes import etcd
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.images import BASE, PATH, SUITE, debian_layer, stand_in, users_layer
from tests.recipes.writer import PASSWORD
from tests.support.hubimages import SCRIPTS
from tests.support.images import Image, layer_of
from tests.support.suite import suite_root

_INSTALLABLE = ("patroni", "python3-etcd")
_PACKAGES = (*BASE, "postgresql-17", *_INSTALLABLE)
_MODULES = ",".join(f"patroni.{name}" for name in ("api", "config", "ctl", "dcs.etcd3", "ha"))
_USER_ID = 999
_DATA = "var/lib/postgresql/data"
# Large and unused: the JIT compiler, Perl and system administration tools.
_LEFT_OUT = (
    *(f"lib/x86_64-linux-gnu/{name}" for name in ("libLLVM", "libz3", "perl", "libperl", "gconv")),
    *("sbin/", "share/perl", "lib/postgresql/17/lib/bitcode", "lib/postgresql/17/lib/llvmjit"),
)
# The machines have no mirror. The stand-in contains the packages that the recipe installs, and
# apt-get only adds their commands to the PATH.
_APT_GET = f"""#!/bin/sh
case "$*" in
update) ;;
"install -y --no-install-recommends {" ".join(_INSTALLABLE)}") cp /opt/patroni* /usr/bin ;;
*) echo "unsupported in the stand-in: apt-get $*" >&2; exit 1 ;;
esac
"""


def build_images() -> dict[str, Image]:
    """Return stand-ins for postgres:17 and etcd."""
    owned = dict.fromkeys(("run/postgresql", "var/lib/postgresql", _DATA), _USER_ID)
    root = suite_root(SUITE, _PACKAGES)
    # Installation compiles Python modules. Otherwise, each start of Patroni would do so again.
    subprocess.run(("chroot", root, "python3", "-E", "-c", f"import {_MODULES}"), check=True)
    commands = root.glob("usr/bin/patroni*")
    files = {
        "usr/local/bin/docker-entrypoint.sh": (SCRIPTS / "postgres-entrypoint").read_bytes(),
        "usr/local/bin/apt-get": _APT_GET.encode(),
        **{f"opt/{path.name}": path.read_bytes() for path in commands},
    }
    image = stand_in(
        debian_layer(_PACKAGES, left_out=(*_LEFT_OUT, "bin/patroni"), directories=owned),
        users_layer("postgres", _USER_ID, "/var/lib/postgresql"),
        layer_of(files),
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["postgres"],
        # The binaries precede Debian's wrappers in /usr/bin, which require Perl.
        Env=[PATH.replace("=", "=/usr/lib/postgresql/17/bin:"), f"PGDATA=/{_DATA}", "LANG=C.UTF-8"],
        StopSignal="SIGINT",
        ExposedPorts={"5432/tcp": {}},
        Volumes={f"/{_DATA}": {}},
    )
    return {"postgres:17": image, **etcd.build_images()}


def switch_over(deployment: Deployment) -> None:
    """Move the primary to another member with patronictl."""
    command = ("patronictl", "switchover", "--force")
    output = deployment.project.skep("exec", "postgres_pg.1", *command)
    assert "Successfully switched over" in output, output


RECIPE = Recipe(
    "postgres",
    services=("pg", "etcd"),
    build_images=build_images,
    client="postgres",
    libraries=("psycopg[binary]==3.3.11",),
    files={"password.txt": f"{PASSWORD}\n"},
)
