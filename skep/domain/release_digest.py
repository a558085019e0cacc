"""Identifies the software that a service runs, independently of the database."""

from __future__ import annotations

import hashlib

import msgspec

from skep.domain.spec.service import ServiceSpec


def release_digest(spec: ServiceSpec) -> str:
    """Return a value that is equal for two deploys of the same files and images.

    It omits the IDs of configs and secrets, which differ between such deploys.
    """
    run = spec.task.run
    mounts = sorted((mount.target, mount.source) for mount in run.mounts)
    parts = (run.image, run.image_digest, run.command, run.args, run.env, mounts)
    return hashlib.sha256(msgspec.msgpack.encode(parts)).hexdigest()[:16]
