"""The keys of stack files, section by section, and the messages for those that Skep can't use.

No key is silently ignored: it is supported, needs a container engine, has no effect in a cluster (a
warning), is unsupported, or is unknown and perhaps misspelt. Keys of options come from
`skep.domain.options`; the names here are those of compose-spec.json and of Docker's
config_schema_v3.13.json.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from skep.domain.options.option import Type
from skep.domain.options.service import ONLY_CONTAINERS
from skep.domain.options.service import SERVICE as OPTIONS


@dataclass(frozen=True)
class Section:
    """The keys of one kind of map. `container` are keys that need a container engine.
    `unsupported` keys are refused, with advice on what to do instead ("" for none); `ignored` ones
    cause a warning that says why they have no effect."""

    name: str
    supported: frozenset[str]
    container: frozenset[str] = frozenset()
    unsupported: Mapping[str, str] = field(default_factory=dict)
    ignored: Mapping[str, str] = field(default_factory=dict)

    def known(self) -> frozenset[str]:
        """Every key of this section that is not a misspelling."""
        return self.supported | self.container | self.unsupported.keys() | self.ignored.keys()

    @property
    def extensions(self) -> frozenset[str]:
        """Keys that only Skep has."""
        return frozenset(key for key in self.supported if key.startswith("x-"))


def _set(text: str) -> frozenset[str]:
    return frozenset(text.split())


def _unsupported(text: str) -> dict[str, str]:
    return dict.fromkeys(text.split(), "")


def _options(path: str, also: str = "", container: str = "", **more: Mapping[str, str]) -> Section:
    """The section of a service at `path`. `also` are further keys that are read there."""
    prefix = f"{path}." if path else ""
    plain, own = set(also.split()), set(container.split())
    for option in OPTIONS:
        if option.key.startswith(prefix):
            key = option.key.removeprefix(prefix).partition(".")[0]
            (own if option.field.startswith(ONLY_CONTAINERS) else plain).add(key)
    name = path.rpartition(".")[2] or "a service"
    return Section(name, frozenset(plain - {""}), frozenset(own - plain), **more)


def of_items(name: str, of: Type, path: str = "") -> Section:
    """The section at `path` of an item of a list, such as a mount."""

    def below(known: Mapping[str, str]) -> dict[str, str]:
        return {
            key.removeprefix(path): text
            for key, text in known.items()
            if key.startswith(path) and "." not in key.removeprefix(path)
        }

    found = {
        option.key.removeprefix(path).partition(".")[0]
        for option in of.options
        if option.key.startswith(path)
    }
    return Section(
        name, frozenset(found - {""}), unsupported=below(of.unsupported), ignored=below(of.ignored)
    )


TOP = Section(
    "the file",
    supported=_set("version name services networks volumes configs secrets x-engine x-previews"),
    unsupported=_unsupported("models"),
)
PREVIEWS = Section("x-previews", supported=_set("allow"))
# These two are replaced by what they name before the file is read.
INCLUDE = Section("an included file", supported=_set("path project_directory env_file"))
EXTENDS = Section("extends", supported=_set("service file"))

_NAMES = "tasks reach other services by their names, whatever node they are on"
SERVICE = _options(
    "",
    "depends_on env_file labels cpus mem_limit mem_reservation pids_limit scale restart profiles "
    "x-backup x-engine x-template",
    "build cgroupns_mode gpus label_file tmpfs",
    unsupported=_unsupported("models provider")
    | {
        "credential_spec": "nodes run Linux, and this is for Windows",
        "cpu_count": "use deploy.resources.limits.cpus",
        "cpu_percent": "use deploy.resources.limits.cpus",
        "pull_refresh_after": "use pull_policy: always",
        "use_api_socket": "mount /var/run/docker.sock under 'volumes'",
        "volumes_from": "name a volume under 'volumes' of both services",
    },
    ignored={
        "attach": "output is read with 'skep service logs'",
        "container_name": "a service may have several containers, which can't share a name",
        "develop": "it is for a single machine",
        "external_links": _NAMES,
        "links": _NAMES,
    },
)
# Of processes whose `volumes` are nothing but named ones.
SERVICE_WITH_VOLUMES = replace(
    SERVICE,
    supported=SERVICE.supported | {"volumes"},
    container=SERVICE.container - {"volumes"},
)
DEPENDENCY = Section("a dependency", supported=_set("condition required restart"))
BUILD = Section(
    "build",
    supported=_set(
        "context dockerfile dockerfile_inline entitlements args ssh labels cache_from cache_to "
        "no_cache additional_contexts network provenance sbom pull target shm_size extra_hosts "
        "isolation privileged secrets tags ulimits platforms"
    ),
)
BUILD_SECRET = Section("a secret", supported=_set("source target uid gid mode"))
BACKUP = Section("x-backup", supported=_set("before after"))
DEPLOY = _options("deploy", "x-on-disconnect")
# Sections of a service whose options are read by their types alone, by path.
SECTIONS = {
    path: _options(path)
    for path in (
        "deploy.update_config",
        "deploy.rollback_config",
        "deploy.restart_policy",
        "deploy.placement",
        "deploy.resources",
        "deploy.resources.limits",
    )
}
SECTIONS["deploy.resources.reservations"] = Section(
    "reservations",
    supported=_set("cpus memory"),
    container=_set("devices"),
    ignored={
        "generic_resources": "nodes say nothing of such resources; name the nodes that have them "
        "by a constraint, and GPUs under 'devices'"
    },
)
HEALTHCHECK = _options("healthcheck", "disable")
SCHEDULE = _options("x-schedule")
LOGGING = Section("logging", supported=_set("driver options"))
LOG_OPTIONS = Section("options", supported=_set("max-size max-file"))
# Other options of Docker's drivers for local files. Skep has no use for them.
LOG_NOTES = _set("compress env env-regex labels labels-regex max-buffer-size mode tag")
BLKIO = _options(
    "blkio_config",
    "weight_device device_read_bps device_read_iops device_write_bps device_write_iops weight",
)
ENV_FILE = Section("a file of variables", supported=_set("path required format"))
ULIMIT = Section("a limit", supported=_set("soft hard"))
PREFERENCE = Section("a preference", supported=_set("spread"))
VOLUME = Section("a volume", supported=_set("name driver driver_opts external labels x-movable"))
CONFIG = Section(
    "a config",
    supported=_set("file content environment external name labels template_driver"),
)
SECRET = Section(
    "a secret", supported=CONFIG.supported, unsupported=_unsupported("driver driver_opts")
)
NETWORK = Section(
    "a network",
    supported=_set(
        "name driver driver_opts attachable internal labels ipam external enable_ipv4 enable_ipv6"
    ),
)
EXTERNAL = Section("external", supported=_set("name"))
IPAM = Section("ipam", supported=_set("driver config"), unsupported=_unsupported("options"))
SUBNET = Section(
    "a subnet",
    supported=_set("subnet gateway"),
    unsupported=dict.fromkeys(
        ("ip_range", "aux_addresses"), "give the network a subnet of its own"
    ),
)

# An empty text, such as that of a variable without a value, means "not set" here, as in Compose.
# Empty numbers, sizes and durations are refused.
UNSET_IF_EMPTY = _set(
    "platform restart stop_signal network_mode dns dns_search mode endpoint_mode condition "
    "failure_action published protocol"
)

# Variables are only replaced in Skep's own extension fields; others belong to other programs.
EXTENSIONS = (
    SERVICE.extensions
    | VOLUME.extensions
    | _set("x-healthy-deadline x-balance x-proxy-protocol x-previews")
)


def did_you_mean(word: str, known: Collection[str]) -> str:
    """ "; did you mean 'x'?", or "" if no known word is similar."""
    near = difflib.get_close_matches(word.lower(), sorted(known), n=1, cutoff=0.7)
    return f"; did you mean '{near[0]}'?" if near else ""
