"""The etcd recipe, and a stand-in for etcd's official image."""

from __future__ import annotations

from tests.recipes.deployment import Recipe
from tests.recipes.images import SUITE, stand_in
from tests.support.images import Image, layer_of
from tests.support.suite import suite_root

PACKAGES = ("etcd-server", "etcd-client")


def build_images() -> dict[str, Image]:
    """Return an image that, like the official one, has no shell and no entrypoint."""
    root = suite_root(SUITE, PACKAGES)
    files = {f"usr/local/bin/{name}": root / "usr/bin" / name for name in ("etcd", "etcdctl")}
    # Unlike the upstream binaries, Debian's are linked dynamically.
    for pattern in ("lib*/ld-linux*", "lib/*/libc.so.6", "lib/*/libresolv.so.2"):
        files |= {str(path.relative_to(root)): path for path in root.glob(pattern)}
    layer = layer_of({name: path.read_bytes() for name, path in files.items()})
    ports: dict[str, object] = {"2379/tcp": {}, "2380/tcp": {}}
    image = stand_in(layer, Cmd=["/usr/local/bin/etcd"], ExposedPorts=ports)
    return {"quay.io/coreos/etcd:v3.5.16": image}


RECIPE = Recipe("etcd", services=("etcd",), build_images=build_images, client="etcd")
