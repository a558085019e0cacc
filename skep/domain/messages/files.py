"""Control API messages for configs, secrets, volumes and registries.

They follow the conventions of `skep.domain.messages.control`. Secret data and registry passwords
are write-only: the views have no field for them.
"""

from __future__ import annotations

from skep.domain.base import Pairs, Struct, redacted_repr
from skep.domain.confidential import Confidential
from skep.domain.rows.objects import Config, Volume
from skep.domain.spec.storage import ConfigSpec, SecretSpec


class CreateConfigRequest(Struct, frozen=True, kw_only=True):
    """Creates a config."""

    request_id: str
    spec: ConfigSpec
    stack: str = ""
    versioned: bool = False
    """With `stack`, create a new version named NAME, NAME-2, NAME-3 and so on. If the stack already
    has a version with the same content, that version is returned with the given labels instead.
    """


class ConfigView(Struct, frozen=True, kw_only=True):
    """A config and the names of the services that use it.

    Only GetConfig returns the data, which may be large.
    """

    config: Config
    services: tuple[str, ...] = ()


class ListConfigsRequest(Struct, frozen=True, kw_only=True):
    """Requests all configs, or only the configs of `stack`."""

    stack: str | None = None
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListConfigsResponse(Struct, frozen=True, kw_only=True):
    """Configs, sorted by name."""

    configs: tuple[ConfigView, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class CreateSecretRequest(Struct, frozen=True, kw_only=True):
    """Creates a secret. The fields are as in `CreateConfigRequest`."""

    request_id: str
    spec: SecretSpec
    stack: str = ""
    versioned: bool = False


class SecretView(Struct, frozen=True, kw_only=True):
    """A secret without its data, and the names of the services that use it."""

    id: str
    name: str
    version: int = 0
    created_at_ns: int = 0
    updated_at_ns: int = 0
    labels: Pairs = ()
    stack: str = ""
    services: tuple[str, ...] = ()
    is_template: bool = False
    family: str = ""
    """For a version of a secret that a stack file defines, the name that all versions share."""


class ListSecretsRequest(Struct, frozen=True, kw_only=True):
    """Requests all secrets, or only the secrets of `stack`."""

    stack: str | None = None
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListSecretsResponse(Struct, frozen=True, kw_only=True):
    """Secrets, sorted by name."""

    secrets: tuple[SecretView, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class RetryCertificatesRequest(Struct, frozen=True, kw_only=True):
    """Retries the failed certificate orders of the ingress router immediately."""

    request_id: str


class RetryCertificatesResponse(Struct, frozen=True, kw_only=True):
    """The hostnames for which a certificate is being ordered again, sorted."""

    hosts: tuple[str, ...] = ()


class SetRegistryRequest(Struct, frozen=True, kw_only=True):
    """Sets the credentials that nodes use for a registry."""

    request_id: str
    name: str
    username: str
    password: str

    def __repr__(self) -> str:
        """Return the representation with the password redacted, so that it is safe to log."""
        return redacted_repr(self, "password")


class RegistryView(Struct, frozen=True, kw_only=True):
    """A registry's credentials, without the password."""

    id: str
    name: str
    username: str
    version: int = 0
    created_at_ns: int = 0
    updated_at_ns: int = 0


class ListRegistriesRequest(Struct, frozen=True, kw_only=True):
    """Requests all registries."""

    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListRegistriesResponse(Struct, frozen=True, kw_only=True):
    """Registries, sorted by name."""

    registries: tuple[RegistryView, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class VolumeView(Struct, frozen=True, kw_only=True):
    """A volume and the names of the services that use it."""

    volume: Volume
    services: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    """In the response to a request that may adopt a copy, notes and warnings on existing files."""


class CreateVolumeRequest(Struct, frozen=True, kw_only=True):
    """Creates a volume. Services that mount it by name inherit its driver and options."""

    request_id: str
    name: str
    driver: str = ""
    driver_options: Confidential[Pairs] = ()
    labels: Pairs = ()


class RemoveRetainedCopyRequest(Struct, frozen=True, kw_only=True):
    """Deletes a retained copy of the volume `ref`."""

    request_id: str
    ref: str
    copy: str
    """The ID of the copy or, for an old copy, its node."""


class ListVolumesRequest(Struct, frozen=True, kw_only=True):
    """Requests all volumes, and the bind mounts that are waiting for a restore."""

    allow_stale: bool = False
    include_bind_mounts: bool = False
    """Also list the locations of all other bind mounts; see `Volume.is_bind`."""
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListVolumesResponse(Struct, frozen=True, kw_only=True):
    """Volumes, sorted by name."""

    volumes: tuple[VolumeView, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""
