"""A stand-in for the Debian image on which the recipes in examples/failover/ build."""

from __future__ import annotations

import re

from tests.recipes.images import BASE, SUITE, debian_layer, stand_in, users_layer
from tests.support.images import archive_of, layer_of
from tests.support.local_cluster import ROOT
from tests.support.suite import suite_root

EXAMPLES = ROOT / "examples/failover"


def build_base_image(recipe: str) -> bytes:
    """Return an archive of a recipe's base image, with the packages that its Dockerfile installs.

    The machines have no mirror, so its apt-get does nothing.
    """
    dockerfile = (EXAMPLES / recipe / "Dockerfile").read_text()
    [name] = re.findall(r"^FROM (.*)", dockerfile, re.MULTILINE)
    [packages] = re.findall(r"--no-install-recommends (.*)", dockerfile)
    left_out = ("lib/x86_64-linux-gnu/perl", "lib/x86_64-linux-gnu/gconv", "share/perl")
    installed = (*BASE, *packages.split())
    root = suite_root(SUITE, installed)
    # keepalived does not start without the list of its build options.
    files = {str(path.relative_to(root)): path.read_bytes() for path in root.glob("etc/*/*-opts")}
    image = stand_in(
        debian_layer(installed, left_out=left_out),
        users_layer("nobody", 65534),
        layer_of({**files, "usr/local/bin/apt-get": b"#!/bin/sh\n"}),
    )
    return archive_of({name: image})
