"""Web UI actions for configs and secrets."""

from __future__ import annotations

import shlex

from skep.client import Cluster
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.explain.text import join_names
from skep.ui.calls import Given, Plan, Wrong, text


async def create(cluster: Cluster, given: Given) -> Plan:
    """Plan the creation of a config, or of a secret if `is_secret` is set."""
    name, data = text(given, "name").strip(), text(given, "data").encode()
    if given.get("is_secret"):
        return Plan(
            effects=(
                f"secret {name} will be created",
                "only tasks that use it can read it",
            ),
            command=f"skep secret create {shlex.quote(name)} -",
            act=lambda: cluster.secrets.create(SecretSpec(name=name, data=data)),
        )
    return Plan(
        effects=(f"config {name} will be created",),
        command=f"skep config create {shlex.quote(name)} -",
        act=lambda: cluster.configs.create(ConfigSpec(name=name, data=data)),
    )


async def remove(cluster: Cluster, given: Given) -> Plan:
    """Plan the removal of a config, or of a secret if `is_secret` is set."""
    ref, is_secret = text(given, "ref"), bool(given.get("is_secret"))
    resources = cluster.secrets if is_secret else cluster.configs
    kind = "secret" if is_secret else "config"
    if services := (await resources.get(ref)).services:
        raise Wrong(f"{kind} {ref} is in use by {join_names(services)}")
    return Plan(
        effects=(f"{kind} {ref} will be removed; no service uses it",),
        command=f"skep {kind} rm {ref}",
        is_dangerous=True,
        act=lambda: resources.remove(ref),
    )
