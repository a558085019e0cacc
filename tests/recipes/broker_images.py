"""Stand-ins for the official Valkey, RabbitMQ, MariaDB, MongoDB and OpenSearch images.

They contain the real servers, from conda-forge and Debian, and match the official images' users,
paths and entrypoints as far as the recipes rely on them. They have no tool that those images lack.
The only deliberate difference is that all but Valkey are tuned for a small test machine.
"""

from __future__ import annotations

import io
import struct
import tarfile
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.recipes.images import BASE, PATH, debian_layer, install_mongosh, stand_in, users_layer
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
_MONGOSH = """\
#!/bin/sh
exec /opt/node/bin/node /opt/mongosh/node_modules/mongosh/bin/mongosh.js "$@"
"""
_OPENSEARCH_YML = """\
network.host: 0.0.0.0
node.store.allow_mmap: false
cluster.routing.allocation.disk.threshold_enabled: false
"""
_DESCRIPTOR_CHECK = "org/opensearch/bootstrap/BootstrapChecks$FileDescriptorCheck.class"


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


def build_mongodb() -> dict[str, Image]:
    """Return the MongoDB image by its name. Raises Unavailable."""
    trees = {"opt/mongosh": install_mongosh()}
    for target, prefix, program in (
        ("usr/local", conda.install("mongodb", "8.3", "mongod"), "mongod"),
        ("opt/node", conda.install("nodejs", "26", "node"), "node"),
    ):
        trees[f"{target}/bin/{program}"] = prefix / "bin" / program
        trees |= {f"{target}/lib/{path.name}": path for path in prefix.glob("lib/lib*.so*")}
    layers = (*_build_base("mongodb", ["data/db", "data/configdb"]), _copy_trees(trees, ""))
    volumes: dict[str, object] = {"/data/db": {}, "/data/configdb": {}}
    files = {"usr/bin/mongosh": _MONGOSH}
    return {"mongo:8.3": _build_image(layers, "mongod", files, Volumes=volumes)}


def build_opensearch() -> dict[str, Image]:
    """Return the OpenSearch image, without its plugins, by its name. Raises Unavailable."""
    prefix, home = conda.install("opensearch", "3.5"), "usr/share/opensearch"
    source = prefix / "libexec/opensearch"
    names = ("agent", "bin", "lib", "modules/transport-netty4")
    trees = {f"{home}/{name}": source / name for name in names}
    trees |= {f"{home}/jdk": prefix / "lib/jvm"}
    for library in ("z", "stdc++", "gcc_s"):
        trees |= {f"{home}/{path.name}": path for path in prefix.glob(f"lib/lib{library}.so*")}
    files = {f"{home}/config/{path.name}": path.read_bytes() for path in source.glob("config/*.*")}
    files[f"{home}/config/opensearch.yml"] = _OPENSEARCH_YML.encode()
    files[f"{home}/config/jvm.options"] += b"-XX:TieredStopAtLevel=1\n"
    server = next(source.glob("lib/opensearch-3*.jar"))
    files[f"{home}/lib/{server.name}"] = _lower_descriptor_minimum(server)
    owned = [home, *(f"{home}/{name}" for name in ("config", "data", "logs", "plugins"))]
    layers = (*_build_base("opensearch", [home]), _copy_trees(trees, "/src.zip"), layer_of(files))
    layers_with_owner = (*layers, _own_directories(owned))
    config = {"User": "opensearch", "WorkingDir": f"/{home}"}
    image = _build_image(layers_with_owner, "opensearch", {}, **config)
    return {"opensearchproject/opensearch:3.5.0": image}


def _lower_descriptor_minimum(jar: Path) -> bytes:
    """Return OpenSearch's server, changed to start with 4,096 file descriptors instead of 65,535.

    Tests may run in a container with a lower hard limit, and no setting changes the minimum.
    """
    old, new = (struct.pack(">Bi", 3, number) for number in (65535, 4096))  # Integer constants.
    out = io.BytesIO()
    with zipfile.ZipFile(jar) as source, zipfile.ZipFile(out, "w") as target:
        for name in source.namelist():
            data = source.read(name)
            target.writestr(name, data.replace(old, new) if name == _DESCRIPTOR_CHECK else data)
    return out.getvalue()


def _own_directories(names: Sequence[str]) -> bytes:
    """Return a layer that gives directories to the image's user. Each layer resets their owner."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name in names:
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, 0o755, _UID, _UID
            tar.addfile(entry)
    return out.getvalue()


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


def _copy_trees(trees: Mapping[str, Path], left_out: str = "/src") -> bytes:
    """Return a layer with copies of files and directories, except paths that end in `left_out`."""

    def select(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        return None if left_out and entry.name.endswith(left_out) else entry

    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, path in trees.items():
            tar.add(path, name, filter=select)
    return out.getvalue()
