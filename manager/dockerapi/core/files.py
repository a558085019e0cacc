"""Configs and secrets as Docker shows them."""

from __future__ import annotations

import base64
from typing import Any

from skep.domain.rows.objects import Config, Secret
from skep.manager.dockerapi.core.facts import timestamp
from skep.manager.dockerapi.core.specs import labels_of

TEMPLATING = {"Name": "golang"}


def config_object(row: Config) -> dict[str, Any]:
    """A config with its content. It depends on nothing but its row."""
    found = _file_object(row)
    found["Spec"]["Data"] = base64.b64encode(row.spec.data).decode()
    return found


def secret_object(row: Secret) -> dict[str, Any]:
    """A secret without its content. It depends on nothing but its row."""
    return _file_object(row)


def _file_object(row: Config | Secret) -> dict[str, Any]:
    spec: dict[str, Any] = {"Name": row.name, "Labels": labels_of(row.spec.labels, row.stack)}
    if row.spec.is_template:
        spec["Templating"] = TEMPLATING
    return {
        "ID": row.id,
        "Version": {"Index": row.version},
        "CreatedAt": timestamp(row.created_ns),
        "UpdatedAt": timestamp(row.updated_ns),
        "Spec": spec,
    }
