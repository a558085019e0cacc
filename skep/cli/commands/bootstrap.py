"""`skep init USER@HOST`."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import itertools
import re
from pathlib import Path

from skep import __version__, client
from skep.cli.cluster import servers, session
from skep.cli.cluster.servers import Opening, Server
from skep.cli.commands import context
from skep.cli.context import expiry
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import InitOptions
from skep.cli.parser.options import loader
from skep.cli.terminal import output
from skep.discovery import context_store, contexts
from skep.domain.address import WIREGUARD_PORT
from skep.domain.cluster_name import check_cluster_name
from skep.domain.compatibility import is_same_series
from skep.domain.identity import Role
from skep.domain.rows.nodes import NodeRole
from skep.explain.text import printable
from skep.identity import certificates
from skep.identity.adapters.credentials import replace_file, write_identity
from skep.machine import mesh
from skep.machine.packages import read_package
from skep.machine.remote import firewall, setup, ssh
from skep.ssh import format_address

# They name files on this machine, or apply only together with such a flag.
_RESTORE_OPTIONS = (
    *("restore", "key_file", "at", "credentials", "worker_credentials"),
    *("region", "ca_file", "host_key", "nodes"),
)
_FORWARDED_OPTIONS = (
    *("name", "advertise_addr", "listen_addr", "data_path_addr", "public_addr", "site"),
    *("availability", "cluster_name", "mesh", "no_mesh", "mesh_mtu", "wireguard_port"),
    *("default_addr_pool", "default_addr_pool_mask_length", "cert_expiry", "node_timeout_s"),
    *("storage", "autolock"),
)


def init(options: InitOptions) -> None:
    """Create a cluster on a server or on this machine. Completed steps are skipped."""
    if options.machine is None:
        if options.package or options.port or options.identity_file:
            raise Failure("--package, --port and --identity-file require USER@HOST", Exit.USAGE)
        loader("machine.init")(options)
        return
    if name := next((x for x in _RESTORE_OPTIONS if getattr(options, x) not in (None, "")), ""):
        raise Failure(
            f"{_format_flag(name)} cannot be used with USER@HOST; restore a cluster with 'skep "
            "init --restore' on the server itself, then run this command to get a context",
            Exit.USAGE,
        )
    if options.cluster_name is not None:
        check_cluster_name(options.cluster_name)
    # Report a corrupt file before the server is changed.
    context_store.load()
    asyncio.run(_init_server(options, options.machine))


async def _init_server(options: InitOptions, machine: str) -> None:
    destination = ssh.parse_destination(machine, options.port, options.identity_file)
    given = read_package(Path(options.package)) if options.package else None
    location = mesh.parse_location(options.public_addr, options.site)
    mesh.parse_choice(options.mesh, options.no_mesh, options.mesh_mtu, location)
    rules = firewall.Rules(
        # Behind NAT, a manager's connections to itself can come from its public address.
        peers=firewall.list_public_hosts(location),
        is_new=True,
        has_storage=options.storage,
        wireguard_port=options.wireguard_port or WIREGUARD_PORT,
    )
    async with contextlib.AsyncExitStack() as stack:
        server = await servers.connect(stack, destination, accept_new_key=options.yes)
        package = servers.check(server, given, (__version__,))
        if server.facts.is_node and not is_same_series(server.facts.release, __version__):
            raise Failure(
                f"{server.host.name} is already a node, and does not run this client's release, "
                f"{__version__}; to get access to its cluster, run 'skep user create' on a manager",
                Exit.REFUSED,
            )
        if not (server.facts.is_node or options.public_addr or options.advertise_addr):
            benefit = "servers outside its private network can join; this cannot be changed later"
            servers.note_nat(server, benefit)
        await servers.become_root(server)
        role = await setup.read_joined_role(server.host) if server.facts.is_node else None
        if role is None:
            await _create_cluster(server, options, package, rules)
        elif role is NodeRole.MANAGER:
            output.note(f"{server.host.name} is already a manager, and keeps its settings")
        else:
            raise Failure(
                f"{server.host.name} is already a worker; to get access to its cluster, run this "
                "command for a manager. To reset it, run on that machine: sudo skep leave",
                Exit.REFUSED,
            )
        name = await _save_context(server)
    identity = expiry.read(context_store.load().contexts[name].identity)
    assert identity is not None, name
    print(f"The current context is now '{name}', as admin {identity.identity.name} over SSH.")
    context.note_overrides()
    if not options.quiet:
        print("To add a server, run 'skep node add USER@HOST'. To deploy a project, run 'skep up'.")


async def _create_cluster(
    server: Server, options: InitOptions, package: setup.Package | None, rules: firewall.Rules
) -> None:
    with_docker = servers.confirm_docker(server, yes=options.yes)
    await servers.open_firewalls([Opening(server.host.name, rules, server)], yes=options.yes)
    await servers.install(server, package, with_docker=with_docker)
    with servers.step(server, "running 'skep init'"):
        result = await setup.init(server.host, format_flags(options))
    servers.relay_warnings(server, result)
    for line in result.stdout.decode(errors="replace").splitlines():
        print(printable(line), flush=True)


def format_flags(options: InitOptions) -> list[str]:
    """Return the arguments that pass the cluster's and the node's options to the server."""
    flags = []
    for name in _FORWARDED_OPTIONS:
        values = getattr(options, name)
        for value in values if isinstance(values, list) else (values,):
            if value is True:
                flags.append(_format_flag(name))
            elif isinstance(value, float):
                flags.append(f"{_format_flag(name)}={round(value * 1000)}ms")
            elif value is not None and value is not False and value != "":
                flags.append(f"{_format_flag(name)}={value}")
    return flags


def _format_flag(option: str) -> str:
    return "--" + option.removesuffix("_s").replace("_", "-")


async def _save_context(server: Server) -> str:
    """Make a context for the server's cluster current, and return its name.

    An earlier context is reused if it still works. Otherwise, this creates an admin.
    """
    info = await setup.describe_manager(server.host)
    address = format_address(server.host.destination, info.control_address)
    for name, existing in context_store.load().contexts.items():
        user = expiry.read(existing.identity)
        if (
            address in existing.managers
            and user is not None
            and (user.identity.cluster_id, user.identity.role) == (info.cluster_id, Role.ADMIN)
            and not expiry.is_expired(user)
        ):
            with contextlib.suppress(client.PermissionDenied):
                await _check_access(address, existing.identity)
                context_store.update(lambda config: contexts.use(config, name))  # noqa: B023
                return name
    # The key is saved first, so that a repeated command resumes with the same admin.
    pending = context_store.identity_dir(f".{_sanitize(info.cluster_id)}.pem")
    if not pending.exists():
        pending.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(pending, certificates.new_key())
    key = pending.read_bytes()
    with servers.step(server, "creating your admin"):
        issued = await setup.create_admin(server.host, _read_login(), certificates.public_key(key))

    def add(config: contexts.Config) -> contexts.Config:
        base = _sanitize(info.cluster_name) or "cluster"
        names = itertools.chain((base,), (f"{base}-{number}" for number in itertools.count(2)))
        taken = {name.lower() for name in (*config.contexts, contexts.LOCAL)}
        name = next(name for name in names if name.lower() not in taken)
        directory = context_store.identity_dir(name)
        write_identity(directory, issued, key)
        return contexts.use(contexts.create(config, name, (address,), str(directory)), name)

    context_store.update(add)
    pending.unlink()
    config = context_store.load()
    assert config.current is not None
    await _check_access(address, config.contexts[config.current].identity)
    return config.current


async def _check_access(address: str, identity: str) -> None:
    """Call the manager as later commands will. Raises ClientError."""
    deadline_s = session.CALL_DEADLINE_S
    async with client.connect([address], identity=identity, deadline_s=deadline_s) as cluster:
        await cluster.users.list()


def _read_login() -> str:
    with contextlib.suppress(OSError, KeyError, ImportError):
        return _sanitize(getpass.getuser()) or "admin"
    return "admin"


def _sanitize(text: str) -> str:
    """Return a valid name for a user or a context, with room for a suffix, or ""."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text).lstrip("._-")[:50]
