"""Stand-ins for the official Valkey, RabbitMQ and MariaDB images.

They contain the real servers, from conda-forge and Debian, and match the official images' users,
paths and entrypoints as far as the recipes rely on them. They have no tool that those images lack.
The only deliberate difference is that RabbitMQ and MariaDB are tuned for a small test machine.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.recipes.images import BASE, PATH, debian_layer, stand_in, users_layer
from tests.support import conda
from tests.support.images import Image, layer_of

_TOOLS = ("mawk", "findutils", "tar", "gzip", "diffutils")
_MARIADB = ("mariadb-server", "mariadb-backup", "galera-4", "procps")
_LEFT_OUT = ("share/perl", "lib/x86_64-linux-gnu/perl", "lib/x86_64-linux-gnu/gconv")
_ENTRYPOINTS = Path(__file__).with_name("entrypoints")
_UID = 999
_MY_CNF = """\
[client-server]
socket = /run/mysqld/mysqld.sock
[mariadbd]
skip-name-resolve
innodb_buffer_pool_size = 32M
innodb_log_file_size = 16M
!includedir /etc/mysql/conf.d/
"""


def build_valkey() -> dict[str, Image]:
    """Return the Valkey image by its name. Raises Unavailable."""
    prefix = conda.install("valkey-server", "9.1")
    trees = {
        f"usr/local/bin/{name}": prefix / "bin" / name for name in ("valkey-server", "valkey-cli")
    }
    trees |= {f"usr/local/lib/{path.name}": path for path in prefix.glob("lib/lib*.so*")}
    layers = (*_build_base("valkey", ["data"]), _copy_trees(trees))
    return {"valkey/valkey:9.1": _build_image(layers, "valkey-server", {}, WorkingDir="/data")}


def build_rabbitmq() -> dict[str, Image]:
    """Return the RabbitMQ image by its name. Raises Unavailable."""
    prefix = conda.install("rabbitmq-server", "4.2")
    trees = {
        "opt/erlang/lib/erlang": prefix / "lib/erlang",
        "opt/rabbitmq": prefix / "lib/rabbitmq",
    }
    trees |= {f"opt/erlang/lib/{path.name}": path for path in prefix.glob("lib/lib*.so*")}
    defaults = (prefix / "lib/rabbitmq/sbin/rabbitmq-defaults").read_text()
    files = {
        "opt/rabbitmq/sbin/rabbitmq-defaults": defaults.replace(str(prefix), ""),
        "etc/rabbitmq/conf.d/10-defaults.conf": "log.console = true\n",
    }
    home = "/var/lib/rabbitmq"
    owned = [home[1:], "var/log/rabbitmq"]
    layers = (*_build_base("rabbitmq", owned), _copy_trees(trees))
    environment = [
        f"{PATH}:/opt/rabbitmq/sbin:/opt/erlang/lib/erlang/bin",
        *(f"HOME={home}", "LANG=C.UTF-8", "ERL_ROOTDIR=/opt/erlang/lib/erlang"),
        "ERL_FLAGS=+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
    ]
    image = _build_image(layers, "rabbitmq-server", files, Env=environment, Volumes={home: {}})
    return {"rabbitmq:4.2": image}


def build_mariadb() -> dict[str, Image]:
    """Return the MariaDB image by its name. Raises Unavailable."""
    layers = _build_base("mysql", ["var/lib/mysql", "run/mysqld"], *_MARIADB)
    files = {"etc/mysql/my.cnf": _MY_CNF}
    return {"mariadb:11.8": _build_image(layers, "mariadbd", files, Volumes={"/var/lib/mysql": {}})}


def _build_base(user: str, directories: Sequence[str], *packages: str) -> tuple[bytes, bytes]:
    """Return Debian's files and the account of a user, whose home is the first directory."""
    owners = dict.fromkeys(directories, _UID)
    debian = debian_layer((*BASE, *_TOOLS, *packages), left_out=_LEFT_OUT, directories=owners)
    return debian, users_layer(user, _UID, f"/{directories[0]}")


def _build_image(
    layers: Sequence[bytes], command: str, files: Mapping[str, str], **config: object
) -> Image:
    """Add files and the entrypoint for `command` to the layers."""
    scripts = {
        "usr/local/bin/docker-entrypoint.sh": (_ENTRYPOINTS / command).read_text(),
        "usr/bin/awk": '#!/bin/sh\nexec mawk "$@"\n',
    }
    layer = layer_of({path: text.encode() for path, text in {**scripts, **files}.items()})
    return stand_in(*layers, layer, Entrypoint=["docker-entrypoint.sh"], Cmd=[command], **config)


def _copy_trees(trees: Mapping[str, Path]) -> bytes:
    """Return a layer with copies of files and directories, without Erlang's sources."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, path in trees.items():
            tar.add(path, name, filter=lambda entry: None if entry.name.endswith("/src") else entry)
    return out.getvalue()
