"""The control API's requests and answers about configs, secrets, volumes and registries.

They follow the rules of `skep.domain.messages.control`. A secret's data and a registry's password
come in and never go out: the views have no field for them.
"""

from __future__ import annotations

from skep.domain.base import Pairs, Struct, shielded
from skep.domain.rows.objects import Config, Volume
from skep.domain.spec.storage import ConfigSpec, SecretSpec


class CreateConfigRequest(Struct, frozen=True, kw_only=True):
    """Creates a config. With `stack` and `is_versioned` the name may differ: if the stack has a
    version of this config with the same content, the answer is that one, with the given labels.
    Otherwise a new version is created: NAME, NAME-2, NAME-3 ..."""

    request_id: str
    spec: ConfigSpec
    stack: str = ""
    is_versioned: bool = False


class ConfigView(Struct, frozen=True, kw_only=True):
    """A config and the services that use it, by name. Only the answer to GetConfig includes the
    data, which may be large."""

    config: Config
    services: tuple[str, ...] = ()


class ListConfigsRequest(Struct, frozen=True, kw_only=True):
    """Requests configs, of one stack if `stack` is given."""

    stack: str | None = None
    is_stale: bool = False


class ListConfigsResponse(Struct, frozen=True, kw_only=True):
    """Configs by name."""

    configs: tuple[ConfigView, ...] = ()
    version: int = 0


class CreateSecretRequest(Struct, frozen=True, kw_only=True):
    """Creates a secret; otherwise like `CreateConfigRequest`."""

    request_id: str
    spec: SecretSpec
    stack: str = ""
    is_versioned: bool = False


class SecretView(Struct, frozen=True, kw_only=True):
    """A secret without its data, and the services that use it, by name."""

    id: str
    name: str
    version: int = 0
    created_ns: int = 0
    updated_ns: int = 0
    labels: Pairs = ()
    stack: str = ""
    services: tuple[str, ...] = ()
    is_template: bool = False


class ListSecretsRequest(Struct, frozen=True, kw_only=True):
    """Requests secrets, of one stack if `stack` is given."""

    stack: str | None = None
    is_stale: bool = False


class ListSecretsResponse(Struct, frozen=True, kw_only=True):
    """Secrets by name."""

    secrets: tuple[SecretView, ...] = ()
    version: int = 0


class SetRegistryRequest(Struct, frozen=True, kw_only=True):
    """Sets the login that nodes use for a registry."""

    request_id: str
    name: str
    username: str
    password: str

    def __repr__(self) -> str:
        """Everything but the password: requests get into logs and errors."""
        return shielded(self, "password")


class RegistryView(Struct, frozen=True, kw_only=True):
    """A registry's login without its password."""

    id: str
    name: str
    username: str
    version: int = 0
    created_ns: int = 0
    updated_ns: int = 0


class ListRegistriesRequest(Struct, frozen=True, kw_only=True):
    """Requests all registries."""

    is_stale: bool = False


class ListRegistriesResponse(Struct, frozen=True, kw_only=True):
    """Registries by name."""

    registries: tuple[RegistryView, ...] = ()
    version: int = 0


class VolumeView(Struct, frozen=True, kw_only=True):
    """A volume and the services that use it, by name."""

    volume: Volume
    services: tuple[str, ...] = ()


class CreateVolumeRequest(Struct, frozen=True, kw_only=True):
    """Creates a volume. Services that use its name take the driver and options from here."""

    request_id: str
    name: str
    driver: str = ""
    driver_options: Pairs = ()
    labels: Pairs = ()


class RenewVolumeRequest(Struct, frozen=True, kw_only=True):
    """Lets the slots that have lost this volume begin with the files that `node` has of it. Without
    a node they begin with an empty one, wherever they fit. With `accepts_partial`, the files that
    an interrupted restore has left are accepted as they are."""

    request_id: str
    ref: str
    node: str = ""
    accepts_partial: bool = False


class ListVolumesRequest(Struct, frozen=True, kw_only=True):
    """Requests all volumes, and the bind mounts that wait for a restore."""

    is_stale: bool = False
    bind_mounts: bool = False
    """Also list the locations of all other bind mounts; see `Volume.is_bind`."""


class ListVolumesResponse(Struct, frozen=True, kw_only=True):
    """Volumes by name."""

    volumes: tuple[VolumeView, ...] = ()
    version: int = 0
