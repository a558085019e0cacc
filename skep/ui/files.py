"""Web UI actions for configs and secrets."""

from __future__ import annotations

import shlex

from skep.client import Cluster
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.explain.text import join_names
from skep.ui.calls import (
    FILES_BYTES,
    BadRequest,
    Change,
    Params,
    Plan,
    require_str,
)
from skep.ui.forms import Field


async def create(cluster: Cluster, params: Params) -> Plan:
    """Plan the creation of a config, or of a secret if `is_secret` is set."""
    name, data = require_str(params, "name").strip(), require_str(params, "data").encode()
    if params.get("is_secret"):
        return Plan(
            effects=(
                f"secret {name} will be created",
                "only tasks that use it can read it",
            ),
            command=f"skep secret create {shlex.quote(name)} -",
            apply=lambda: cluster.secrets.create(SecretSpec(name=name, data=data)),
        )
    return Plan(
        effects=(f"config {name} will be created",),
        command=f"skep config create {shlex.quote(name)} -",
        apply=lambda: cluster.configs.create(ConfigSpec(name=name, data=data)),
    )


async def remove(cluster: Cluster, params: Params) -> Plan:
    """Plan the removal of a config, or of a secret if `is_secret` is set."""
    ref, is_secret = require_str(params, "ref"), bool(params.get("is_secret"))
    resources = cluster.secrets if is_secret else cluster.configs
    kind = "secret" if is_secret else "config"
    if services := (await resources.get(ref)).services:
        raise BadRequest(f"{kind} {ref} is in use by {join_names(services)}")
    return Plan(
        effects=(f"{kind} {ref} will be removed; no service uses it",),
        command=f"skep {kind} rm {ref}",
        is_dangerous=True,
        apply=lambda: resources.remove(ref),
    )


_FIELDS = (
    Field(name="name", label="Name", is_required=True),
    Field(name="data", label="Content", kind="multiline", is_required=True),
)

CHANGES = (
    Change("create-file", "Control/CreateSecret", create, _FIELDS, limit_bytes=FILES_BYTES),
    Change("remove-file", "Control/RemoveSecret", remove),
)
