"""Configs and secrets in Docker's format."""

from __future__ import annotations

from typing import Any

from skep.domain.rows.objects import Config, Secret
from skep.listing.docker import file_object
from skep.manager.api.dockerapi.core.specs import with_stack_label


def config_or_secret_object(row: Config | Secret) -> dict[str, Any]:
    """Return a config with its data, or a secret without it. The result depends only on the row."""
    labels = with_stack_label(row.spec.labels, row.stack)
    return file_object(row, labels, is_template=row.spec.is_template)
