"""Conversion of volumes to and from Docker's format."""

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
from skep.manager.api.dockerapi.core.bodies import get_str, get_str_map, invalid_field
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.volume_users import VolumeUsers

ANONYMOUS = "com.docker.volume.anonymous"
"""Docker's label for volumes that were created without a name."""


def volume_object(row: Volume) -> dict[str, Any]:
    """Return a named volume in Docker's format. The result depends only on the row.

    The Docker API has no field for the node that holds the volume.
    """
    return {
        "CreatedAt": timestamp(row.created_at_ns),
        "Driver": driver_of(row),
        "Labels": volume_labels(row),
        "Mountpoint": "",
        "Name": row.name,
        "Options": dict(row.driver_options),
        "Scope": "global" if row.driver == SHARED else "local",
    }


def driver_of(row: Volume) -> str:
    """Return the name of a volume's driver."""
    return row.driver or LOCAL


def volume_labels(row: Volume) -> dict[str, str]:
    """Return a volume's labels, including the label of the stack that first used it."""
    return {**dict(row.labels), **({STACK_LABEL: row.stack} if row.stack else {})}


def is_unused(view: View, users: VolumeUsers, row: Volume) -> bool:
    """Return whether no service uses a volume."""
    owners = () if row.anonymous is None else row.anonymous.services
    return not users.find(row.name) and not any(view.named(Service, name) for name in owners)


def volume_request(body: Mapping[str, Any], new_id: str) -> CreateVolumeRequest:
    """Parse a volume create request. An unnamed volume is named `new_id`.

    Raises:
        Rejected: The request is invalid or unsupported.
    """
    if find(body, "ClusterVolumeSpec"):
        reason = "cluster volume plugins are not supported; use the 'shared' driver instead"
        raise invalid_field("ClusterVolumeSpec", reason)
    request = CreateVolumeRequest(
        request_id=new_id,
        name=get_str(body, "Name"),
        driver=get_str(body, "Driver"),
        driver_options=get_str_map(body, "DriverOpts"),
        labels=get_str_map(body, "Labels"),
    )
    if request.name:
        return request
    return replace(request, name=new_id, labels=(*request.labels, (ANONYMOUS, "")))
