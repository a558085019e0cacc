"""Volumes as Docker shows them, and as its clients ask for them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.base import replace
from skep.domain.messages.files import CreateVolumeRequest
from skep.domain.options.option import find
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import LOCAL, SHARED
from skep.listing.docker import timestamp
from skep.manager.dockerapi.core.bodies import refuse, text_at, texts_at
from skep.manager.resources.core.volume_users import VolumeUsers
from skep.manager.store.core.tables import View

ANONYMOUS = "com.docker.volume.anonymous"
"""Docker's label of volumes that were created without a name."""


def volume_object(row: Volume) -> dict[str, Any]:
    """A named volume, whose place is a node that Docker's API has no field for. It depends on
    nothing but its row."""
    return {
        "CreatedAt": timestamp(row.created_ns),
        "Driver": driver_of(row),
        "Labels": labels_of_volume(row),
        "Mountpoint": "",
        "Name": row.name,
        "Options": dict(row.driver_options),
        "Scope": "global" if row.driver == SHARED else "local",
    }


def driver_of(row: Volume) -> str:
    """The name of a volume's driver."""
    return row.driver or LOCAL


def labels_of_volume(row: Volume) -> dict[str, str]:
    """A volume's labels, with that of the stack whose service used it first."""
    return {**dict(row.labels), **({STACK_LABEL: row.stack} if row.stack else {})}


def is_unused(view: View, users: VolumeUsers, row: Volume) -> bool:
    """Whether no service uses a volume."""
    owners = () if row.anonymous is None else row.anonymous.services
    return not users.find(row.name) and not any(view.named(Service, name) for name in owners)


def volume_request(body: Mapping[str, Any], new_id: str) -> CreateVolumeRequest:
    """The volume that a client wants to create. One without a name is called by its id. Raises
    Rejected."""
    if find(body, "ClusterVolumeSpec"):
        why = "plugins that serve a whole cluster are not supported; choose the driver 'shared'"
        raise refuse("ClusterVolumeSpec", why)
    wanted = CreateVolumeRequest(
        request_id=new_id,
        name=text_at(body, "Name"),
        driver=text_at(body, "Driver"),
        driver_options=texts_at(body, "DriverOpts"),
        labels=texts_at(body, "Labels"),
    )
    if wanted.name:
        return wanted
    return replace(wanted, name=new_id, labels=(*wanted.labels, (ANONYMOUS, "")))
