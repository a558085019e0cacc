"""Convert a `StackSpec` to the values of a stack file that reads as the same spec.

Defaults are left out, and each setting has one form and one position, so that equal specs give
equal files.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Set
from types import MappingProxyType
from typing import Any, NamedTuple

from skep.domain.base import replace
from skep.domain.fencing import without_default_fencing
from skep.domain.options.items import CONFIGS, MOUNTS, NETWORKS
from skep.domain.options.option import with_value, written
from skep.domain.options.service import PLAIN, SERVICE
from skep.domain.options.types import word
from skep.domain.releases import without_steps
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    Fencing,
    NetworkSpec,
    NetworkUse,
    RunSpec,
    ServiceSpec,
    StackSpec,
)
from skep.domain.spec.storage import FileReference, Mount, MountKind
from skep.stackfile import nodes
from skep.stackfile.files import TEMPLATE_DRIVER, Origin
from skep.stackfile.networks import DEFAULT, ENCRYPTED
from skep.stackfile.order import completed, order_values, write_job
from skep.stackfile.plaintexts import with_written_texts

Undefined = Set[tuple[str, str]]
"""An object that services refer to without a definition, such as ("network", full name)."""

Origins = Mapping[tuple[str, str], Origin]
"""The origins of configs and secrets, by ("config", name) or ("secret", name)."""

Values = dict[str, Any]
Keys = Mapping[str, str]
"""Keys within a file, by full name."""

_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]{0,14})")


class Names(NamedTuple):
    """The keys of a stack's parts within the file, by full name."""

    networks: Keys
    volumes: Keys
    configs: Keys
    secrets: Keys


def stack_values(
    spec: StackSpec, origins: Origins = MappingProxyType({}), undefined: Undefined = frozenset()
) -> Values:
    """The stack as plain maps, lists, texts and numbers, with Compose's keys. Configs and
    secrets without an origin are external; `undefined` names stay without a definition."""
    spec = without_steps(spec)
    prefix = f"{spec.name}_"
    runs = [service.task.run for service in spec.services]
    mounts = (mount for run in runs for mount in run.mounts)
    volumes = {at.source: at for at in mounts if at.kind is MountKind.VOLUME and at.source}
    used = {use.network for service in spec.services for use in service.task.networks}
    made = {network.name for network in spec.networks}
    made |= {name for kind, name in undefined if kind == "network"}
    names = Names(
        _keys({*made, *used}, prefix, external=used - made),
        _keys(volumes, prefix),
        _keys(_files_of(runs, lambda run: run.configs), prefix),
        _keys(_files_of(runs, lambda run: run.secrets), prefix),
    )
    engines = {service.task.engine for service in spec.services}
    # Without an engine, a service with an image is a container.
    is_engine_named = engines != {PROCESS} or any(run.image for run in runs)
    awaited = completed(spec.dependencies)
    services: Values = {}
    for service in spec.services:
        short_name = service.name.removeprefix(prefix)
        services[short_name] = _service(service, short_name, names)
        if service.name in spec.replicas_kept:
            services[short_name]["deploy"].pop("replicas", None)
        if len(engines) > 1:
            services[short_name]["x-engine"] = service.task.engine
        if service.name in awaited:
            write_job(services[short_name], service)
        if order := order_values(spec.dependencies, service.name, prefix):
            services[short_name]["depends_on"] = order

    def defined(kind: str, keys: Keys) -> Keys:
        return {name: key for name, key in keys.items() if (kind, name) not in undefined}

    found: Values = _said(
        {
            "name": spec.name,
            "x-engine": engines.pop() if len(engines) == 1 and is_engine_named else None,
            "x-previews": _said({"allow": list(spec.preview_allow)}),
            "services": services,
            "networks": _networks(spec, defined("network", names.networks)),
            "volumes": {
                key: _volume(volumes[name], prefix + key)
                for name, key in defined("volume", names.volumes).items()
            },
            "configs": _files("config", defined("config", names.configs), origins, prefix),
            "secrets": _files("secret", defined("secret", names.secrets), origins, prefix),
        }
    )
    return {key: without_variables(value) for key, value in found.items()}


def without_variables(of: Any) -> Any:
    """Plain values with escaped dollar signs. Names aren't escaped, since they can't contain
    variables."""
    if isinstance(of, dict):
        return {key: without_variables(value) for key, value in of.items()}
    if isinstance(of, list):
        return [without_variables(value) for value in of]
    return of.replace("$", "$$") if isinstance(of, str) else of


def _said(fields: Values) -> Values:
    """The fields with a value."""
    return {key: value for key, value in fields.items() if value not in (None, "", [], {})}


def _keys(names: Iterable[str], prefix: str, external: Set[str] = frozenset()) -> Keys:
    """A key for each name. The stack's name is removed from the start, except for `external`
    objects."""
    found: dict[str, str] = {}

    def rank(name: str) -> tuple[bool, bool, str]:
        # Those that the stack's name stands before may have no other key.
        return not name.startswith(prefix), name in external, name

    for name in sorted(set(names), key=rank):
        key = name if name in external else name.removeprefix(prefix) or name
        while key in found.values():
            key += "_"
        found[name] = key
    return found


def tree_values(node: nodes.Node) -> Any:
    """A tree as plain values, without replacing variables."""
    if isinstance(node, nodes.Sequence):
        return [tree_values(item) for item in node.items]
    if isinstance(node, nodes.Mapping):
        return {key.text: tree_values(value) for key, value in node.entries}
    if node.is_null:
        return None
    if node.is_plain and node.text in ("true", "false"):
        return node.text == "true"
    # Only what comes out as it went in; 010 and 1_000 stay texts.
    if node.is_plain and node.text != "-0" and _NUMBER.fullmatch(node.text):
        return int(node.text)
    return node.text


# --------------------------------------------------------------------------------- top of a file


def _networks(spec: StackSpec, names: Keys) -> Values:
    made = {network.name: network for network in spec.networks}
    networks = {
        key: _network(made[name], f"{spec.name}_{key}") if name in made else _external(name, key)
        for name, key in names.items()
    }
    # The default network is only written if it has settings.
    return {key: at for key, at in networks.items() if key != DEFAULT or at is not None}


def _network(spec: NetworkSpec, usual_name: str) -> Values | None:
    config = _said({"subnet": spec.subnet, "gateway": spec.gateway})
    found = {
        "name": "" if spec.name == usual_name else spec.name,
        "attachable": spec.is_attachable or None,
        "internal": spec.is_internal or None,
        "driver_opts": dict(spec.options) | ({ENCRYPTED: "true"} if spec.is_encrypted else {}),
        "labels": dict(spec.labels),
        "ipam": {"config": [config]} if config else {},
    }
    return _said(found) or None


def _external(name: str, key: str) -> Values:
    return {"external": True} | ({} if name == key else {"name": name})


def _volume(mount: Mount, usual_name: str) -> Values | None:
    found = {
        "name": "" if mount.source == usual_name else mount.source,
        "driver": mount.driver,
        "driver_opts": dict(mount.driver_options),
        "labels": dict(mount.labels),
    }
    return _said(found) or None


def _files_of(
    runs: Iterable[RunSpec], of: Callable[[RunSpec], tuple[FileReference, ...]]
) -> set[str]:
    return {use.name for run in runs for use in of(run)}


def _files(kind: str, names: Keys, origins: Origins, prefix: str) -> Values:
    found: Values = {}
    for name, key in names.items():
        origin = origins.get((kind, name))
        found[key] = _external(name, key)
        if origin is not None:
            found[key] = {origin.key: origin.value} | _said(
                {
                    "name": "" if name == prefix + key else name,
                    "labels": dict(origin.labels),
                    "template_driver": TEMPLATE_DRIVER if origin.is_template else None,
                }
            )
    return found


# ------------------------------------------------------------------------------------- services


def _service(spec: ServiceSpec, short_name: str, names: Names) -> Values:
    has_templates, plain = False, PLAIN
    spec = without_default_fencing(spec)
    if spec.task.engine == DOCKER:
        run, has_templates = with_written_texts(spec.task.run)
        spec = with_value(spec, "task.run", run)
        # A container without a stop signal uses its image's.
        plain = with_value(PLAIN, "task.run.stop_signal", "")
    run = spec.task.run
    found = written(spec, SERVICE, plain)
    found |= {
        "networks": _uses(spec.task.networks, short_name, names.networks),
        "volumes": MOUNTS.write(
            [_named(at, names.volumes) for at in run.mounts if not _is_short(at)]
        ),
        "tmpfs": [_tmpfs(at) for at in run.mounts if _is_short(at)],
        "configs": [_file(use, names.configs[use.name]) for use in run.configs],
        "secrets": [_file(use, names.secrets[use.name]) for use in run.secrets],
        "x-template": has_templates or None,
    }
    if spec.fencing is Fencing.KEEP:
        found.setdefault("x-on-disconnect", "keep")
    if run.container.log_driver:
        options = dict(run.container.log_options)
        found["logging"] = _said({"driver": run.container.log_driver, "options": options})
    # Another mode has replicas only in a stack that is shown and can't be deployed.
    is_scaled = spec.mode.is_counted or spec.replicas != 1
    numbers = {"mode": word(spec.mode)} | ({"replicas": spec.replicas} if is_scaled else {})
    found["deploy"] = {**numbers, **found.get("deploy", {})}
    order = dict.fromkeys(option.key.partition(".")[0] for option in SERVICE if option.key)
    found = _said({key: found.get(key) for key in (*order, "tmpfs", "x-template")})
    # An empty entrypoint removes the image's.
    return found | ({"entrypoint": []} if run.command == ("",) else {})


def _uses(uses: tuple[NetworkUse, ...], short_name: str, names: Keys) -> Values:
    found = {}
    for use in sorted(uses, key=lambda use: names[use.network]):
        # A service's short name is always one of its aliases.
        aliases = tuple(alias for alias in use.aliases if alias != short_name)
        found[names[use.network]] = written(replace(use, aliases=aliases), NETWORKS.options) or None
    return {} if found == {DEFAULT: None} else found


def _is_short(mount: Mount) -> bool:
    # The long form of tmpfs mounts has no options.
    return mount.kind is MountKind.TMPFS and bool(mount.driver_options)


def _named(mount: Mount, names: Keys) -> Mount:
    """The mount with the volume's key in the file."""
    is_volume = mount.kind is MountKind.VOLUME
    return replace(mount, source=names.get(mount.source, mount.source)) if is_volume else mount


def _tmpfs(mount: Mount) -> str:
    words = [f"{name}={value}" if value else name for name, value in mount.driver_options]
    values = written(mount, MOUNTS.options).get("tmpfs", {})
    words += [f"{name}={value}" for name, value in values.items()]
    return f"{mount.target}:{','.join([*words, 'ro'] if mount.is_read_only else words)}"


def _file(use: FileReference, key: str) -> Any:
    """A config or secret of a service: its key, or the long form if needed."""
    target = "" if use.target == key else use.target or use.name
    found = written(replace(use, name=key, target=target), CONFIGS.options)
    return key if found == {"source": key} else found
