"""Table columns for configs and secrets."""

from __future__ import annotations

from skep.domain.messages.files import ConfigView, SecretView
from skep.explain.text import ago, to_seconds
from skep.listing.fields import Field, Fields
from skep.listing.objects import labels_text

FIELDS: Fields[SecretView] = (
    Field("id", "ID", lambda view: view.id),
    Field("name", "NAME", lambda view: view.name),
    Field("created", "CREATED", lambda view: to_seconds(view.created_at_ns), ago),
    Field("updated", "UPDATED", lambda view: to_seconds(view.updated_at_ns), ago),
    Field("services", "SERVICES", lambda view: len(view.services)),
    Field("", "LABELS", lambda view: labels_text(view.labels), is_hidden=True),
    Field("stack", "", lambda view: view.stack),
    Field("labels", "", lambda view: dict(view.labels)),
    Field("is_template", "", lambda view: view.is_template),
)


def without_data(view: ConfigView) -> SecretView:
    """Return a config without its data, in the same form as a secret."""
    config = view.config
    return SecretView(
        id=config.id,
        name=config.name,
        version=config.version,
        created_at_ns=config.created_at_ns,
        updated_at_ns=config.updated_at_ns,
        labels=config.spec.labels,
        stack=config.stack,
        services=view.services,
        is_template=config.spec.is_template,
        family=config.family,
    )


# Skep stores all secrets itself, and Docker shows an empty driver for built-in secrets.
_DRIVER: Field[SecretView] = Field("", "DRIVER", lambda view: "", is_hidden=True)
SECRET_FIELDS: Fields[SecretView] = (*FIELDS, _DRIVER)
