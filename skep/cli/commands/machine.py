"""`skep init`, `join`, `leave`, `join-token` and `ca`."""

from __future__ import annotations

import asyncio
import datetime
import socket
import sys

from skep import client
from skep.cli.cluster import session
from skep.cli.commands import backup, restore, user
from skep.cli.commands.autolock import explained
from skep.cli.commands.manual_steps import print_programs, print_settings
from skep.cli.commands.volume import SHARED_TRUST
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import (
    CAListOptions,
    CARotateOptions,
    InitOptions,
    JoinOptions,
    JoinTokenOptions,
    LeaveOptions,
)
from skep.cli.terminal import output
from skep.client import Cluster
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, NETPROXY, Layout, this_machine
from skep.domain.address import parse_address
from skep.domain.base import SECOND_NS
from skep.domain.checks.service import check_address_pools
from skep.domain.messages.joining import AuthorityView, parse_token
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS, DEFAULT_SUBNET_PREFIX
from skep.errors import CallError, Code, Rejected
from skep.machine import membership
from skep.machine.pools import free_pools, overlaps, used_networks
from skep.manager.store.core.command import Database
from skep.nodesetup import host
from skep.nodesetup.manager import become_manager

# Any address outside of this machine: its route shows which interface leads to other nodes.
ELSEWHERE = "192.0.2.1"
CALL_DEADLINE_S = 30.0
# As Docker Swarm has it.
LEAST_LIFE_S = 3600.0


def init(options: InitOptions) -> None:
    """Create a cluster, or continue an interrupted `skep init`."""
    of = this_machine()
    host.require_root(of, "init")
    if of.is_real and options.cert_expiry is not None and options.cert_expiry < LEAST_LIFE_S:
        raise Failure("--cert-expiry: at least 1h", Exit.USAGE)
    pools = tuple(options.default_addr_pool)
    if pools:
        check_address_pools(pools, options.default_addr_pool_mask_length or 24)
    old = _backup(options)
    with host.locked(of):
        _check_free(of, "init")
        if not of.file(MANAGER).exists():
            output.note("founding a cluster")
            if not pools and old is None and of.is_real:
                pools = _free_pools(options.default_addr_pool_mask_length)
            places = (options.advertise_addr, options.listen_addr, options.data_path_addr)
            membership.found(
                of,
                options.name or _own_name(),
                host.addresses(*places, ELSEWHERE),
                membership.Founding(
                    pools,
                    options.default_addr_pool_mask_length,
                    options.cert_expiry,
                    old,
                    Availability(options.availability),
                ),
            )
        if old is not None:
            print("The new cluster begins with what the backup holds.")
            restore.print_places(old)
        if not host.start(of, MANAGER, NETPROXY, AGENT):
            print_programs(of, MANAGER, NETPROXY, AGENT)
            print_settings(of, options)
            return
        output.note("waiting until this machine takes tasks")
        node = membership.until_ready(of, is_manager=True)

    async def script(cluster: Cluster) -> None:
        if options.availability != Availability.ACTIVE.value:
            wanted = Availability(options.availability)
            await cluster.nodes.update(node.id, availability=wanted)
        token = await cluster.membership.join_token(NodeRole.WORKER)
        print(f"{node.name} ({_ip(node)}) is a manager of the new cluster, and runs tasks as well.")
        print("\nTo add a worker, install Skep there as here, and run:\n")
        print(f"    skep join {token.token} {_ip(node)}\n")
        print("To add a manager, run 'skep join-token manager' here, and what it prints there.")
        if options.storage:
            output.note(SHARED_TRUST)
            await cluster.volumes.enable_shared()
        if options.autolock:
            print(f"\n{explained(await cluster.autolock.turn_on())}")

    _as_manager(of, script)


def _free_pools(subnet_prefix: int | None) -> tuple[str, ...]:
    """Address pools that this machine's network leaves free; empty for the default ones."""
    pools = free_pools(used_networks(), subnet_prefix or DEFAULT_SUBNET_PREFIX)
    if pools:
        default, others = ", ".join(DEFAULT_ADDRESS_POOLS), ", ".join(pools)
        output.note(f"this machine's network uses {default}; services get addresses of {others}")
    return pools


def _backup(options: InitOptions) -> Database | None:
    """The database to restore. Raises Failure."""
    if options.restore is None:
        return None
    if options.default_addr_pool or options.default_addr_pool_mask_length:
        raise Failure("--default-addr-pool: a restored cluster keeps the pools it had", Exit.USAGE)
    if this_machine().file(MANAGER).exists():
        raise Failure(
            "this machine is a manager already, and a backup begins a new cluster: restore it on "
            "another machine, or take this one out before: skep leave. If an earlier restore was "
            "interrupted, continue it without --restore: skep init",
            Exit.REFUSED,
        )
    return backup.load(options.restore, options.passphrase_file)[1]


def _check_free(of: Layout, command: str) -> None:
    """Raise Failure if the machine is a node already, unless `command` was interrupted."""
    manager, agent = layout.read(of.file(MANAGER)), layout.read(of.file(AGENT))
    is_founder = manager is not None and not manager.get("joins")
    if manager is None and agent is None:
        _check_no_former_node(of)
        return
    # manager.json is written last, so that without it nothing has ever run.
    if command == "init" and (is_founder or (manager is None and not of.has_tasks)):
        return
    name = (agent or manager or {}).get("name", "")
    raise Failure(
        f"this machine is node '{name}' of a cluster already; to take it out: skep leave",
        Exit.REFUSED,
    )


def _check_no_former_node(of: Layout) -> None:
    """Raise Failure if there is a former node's data, which a new node would take for its own."""
    if of.has_database or of.has_tasks:
        raise Failure(
            f"{of.agent_state.parent} has the data of a node whose configuration in {of.config} is "
            "gone; put that back to continue as this node, or delete the data: skep leave",
            Exit.REFUSED,
        )


def _own_name() -> str:
    return socket.gethostname().partition(".")[0]


def _ip(node: Node) -> str:
    return node.control_address.rpartition(":")[0] or node.description.address


def _as_manager(of: Layout, script: session.Script) -> None:
    """Run a script as this machine's manager."""
    config = layout.read(of.file(MANAGER))
    assert config is not None

    async def go() -> None:
        async with client.connect(
            tuple(dict.fromkeys((config["control"], *layout.managers(of)))),
            identity=str(of.manager_identity),
            deadline_s=CALL_DEADLINE_S,
        ) as cluster:
            await script(cluster)

    asyncio.run(go())


# -------------------------------------------------------------------------------------- joining


def join(options: JoinOptions) -> None:
    """Join a cluster, or continue an interrupted `skep join`."""
    of = this_machine()
    host.require_root(of, "join")
    token = parse_token(sys.stdin.readline() if options.token == "-" else options.token)
    where, port = _host_and_port(options.address)
    with host.locked(of):
        agent = layout.read(of.file(AGENT))
        if agent is not None:
            _check_same(of, agent, token.root)
            is_manager = of.file(MANAGER).exists()
        else:
            _check_no_former_node(of)
            places = (options.advertise_addr, options.listen_addr, options.data_path_addr)
            addresses = host.addresses(*places, _resolved(where))
            output.note(f"asking {where} to let this machine in")
            try:
                is_manager = membership.join_cluster(
                    of,
                    membership.Invitation(token, where, port),
                    options.name or _own_name(),
                    addresses,
                    Availability(options.availability),
                )
                if is_manager:
                    become_manager(of, addresses.advertised, addresses.listening)
            except CallError as error:
                raise _refused(error) from None
        units = (*((MANAGER,) if is_manager else ()), NETPROXY, AGENT)
        if not host.start(of, *units):
            print_programs(of, *units)
            return
        output.note("waiting until this machine takes tasks")
        node = membership.until_ready(of, is_manager=is_manager)
    if of.is_real:
        _note_overlaps()
    what = "a manager, and runs tasks as well" if is_manager else "a worker"
    print(f"{node.name} ({_ip(node)}) has joined the cluster as {what}.")


def _note_overlaps() -> None:
    """Print which addresses of this machine's network are also the cluster's."""
    for taken, own in overlaps():
        output.note(
            f"warning: services have addresses of {taken}, and this machine's network uses {own}: "
            "some of them can't be reached from here; see 'Network addresses' in "
            "/usr/share/doc/skep/operations.md"
        )


def _resolved(name: str) -> str:
    try:
        return socket.gethostbyname(name)
    except socket.gaierror as error:
        raise Failure(
            f"no IPv4 address is known for '{name}' ({error.strerror}); give the manager's address "
            "instead, or repair the name",
            Exit.UNREACHABLE,
        ) from None


def _host_and_port(text: str) -> tuple[str, int]:
    host_part, colon, port = text.rpartition(":")
    if not colon:
        return text, layout.PORTS.control
    if ":" in host_part:
        return parse_address(text)
    if not host_part or not port.isdecimal():
        raise Failure(f"'{text}' is no address; write HOST or HOST:PORT", Exit.USAGE)
    return host_part, int(port)


def _check_same(of: Layout, agent: dict[str, str], root: bytes) -> None:
    """Raise Failure if this machine has joined another cluster than the token's."""
    from skep.identity import certificates
    from skep.identity.adapters.credentials import Credentials

    if certificates.digest(Credentials(of.agent_identity).present.roots) != root:
        raise Failure(
            f"this machine is node '{agent['name']}' of another cluster; to take it out: skep "
            "leave",
            Exit.REFUSED,
        )


def _refused(error: CallError) -> Failure:
    code = Exit.UNREACHABLE if error.code in (Code.UNAVAILABLE, Code.UNKNOWN) else Exit.REFUSED
    return Failure(error.message, code)


# -------------------------------------------------------------------------------------- leaving


def leave(options: LeaveOptions) -> None:
    """Remove this machine from its cluster, and delete its data."""
    of = this_machine()
    host.require_root(of, "leave")
    with host.locked(of):
        manager, agent = layout.read(of.file(MANAGER)), layout.read(of.file(AGENT))
        if manager is None and agent is None and not (of.has_database or of.has_tasks):
            print("this machine is in no cluster")
            return
        if manager is None and of.has_database and not options.force:
            raise Failure(
                f"{of.manager_state} has a manager's database, but {of.file(MANAGER)} is gone; "
                "--force deletes the database",
                Exit.REFUSED,
            )
        if agent is not None and not options.force:
            membership.check_leaving(of)
        if manager is not None:
            _resign(of, manager["node_id"], is_forced=options.force)
        output.note("ending this node's tasks; each has its grace period")
        membership.leave(of, is_forced=options.force)
    print("this machine has left its cluster")


def _resign(of: Layout, node_id: str, *, is_forced: bool) -> None:
    """Remove this manager from the cluster."""

    async def script(cluster: Cluster) -> None:
        await cluster.membership.set_role(node_id, NodeRole.WORKER)

    try:
        # An earlier attempt may have done this.
        if membership.own_node(of).control_address:
            _as_manager(of, script)
    except (client.ClientError, CallError, Rejected) as error:
        if not is_forced and not membership.is_removed(error):
            raise Failure(
                f"this machine's manager can't go: {error}; --force leaves all the same: with the "
                "last manager, all that the cluster knows is lost",
                Exit.REFUSED,
            ) from None


# --------------------------------------------------------------------------------- for admins


def join_token(options: JoinTokenOptions) -> None:
    """Print the command by which other machines join."""
    role = NodeRole(options.role)

    async def script(cluster: Cluster) -> None:
        life_s = None if options.expires is None else int(options.expires)
        is_rotated = options.rotate or life_s is not None
        found = await cluster.membership.join_token(role, is_rotated=is_rotated, life_s=life_s)
        if found.expires_ns is not None:
            end = datetime.datetime.fromtimestamp(found.expires_ns // SECOND_NS).astimezone()
            output.note(f"this token ends at {end:%Y-%m-%d %H:%M %Z}")
        if options.quiet:
            print(found.token)
            return
        address = found.managers[0].removesuffix(f":{layout.PORTS.control}")
        print(f"To add a {options.role}, install Skep there, and run:\n")
        print(f"    skep join {found.token} {address}\n")

    session.run(options, script)


@session.on_cluster
async def authority(cluster: Cluster, options: CAListOptions) -> None:
    """Show the certificate authority."""
    view = await cluster.membership.authority()
    until = datetime.datetime.fromtimestamp(view.expires_ns / SECOND_NS, datetime.UTC)
    print(f"root certificate  SHA-256 {view.root}")
    print(f"valid until       {until:%Y-%m-%d}")
    print(f"state             {_progress(view)}")


def _progress(view: AuthorityView) -> str:
    if not view.is_rotating:
        return "in use by all nodes"
    done = view.nodes - len(view.waiting)
    return f"{done} of {view.nodes} nodes have it; waiting for {', '.join(view.waiting)}"


def rotate(options: CARotateOptions) -> None:
    """Replace the root certificate, and wait until the old one is gone."""

    if contextfile.target(options).managers is None:
        raise Failure(
            "a local cluster keeps its root certificate, which lets in its new managers; 'skep "
            "down' and 'skep up' make another",
            Exit.REFUSED,
        )

    async def begin(cluster: Cluster) -> None:
        if options.force:
            await cluster.membership.rotate_root(is_forced=True)
            return
        await cluster.membership.rotate_root()
        # Users' certificates don't renew automatically, and the old root will be refused.
        await user.renew_own(cluster, options)
        me = user.own_name(options)
        names = ", ".join(each.id for each in (await cluster.people.list()).users if each.id != me)
        if names:
            output.note(
                f"skep: note: other users need new certificates ({names}): 'skep user renew', by "
                "each of them before the old root is gone, or 'skep user rotate NAME'"
            )

    async def script(cluster: Cluster) -> None:
        progress, clock = output.Progress(), cluster.clock
        view = await cluster.membership.authority()
        ends = clock.now() + options.timeout
        try:
            while view.is_rotating and not options.detach:
                progress.say(_progress(view))
                if clock.now() > ends:
                    raise Failure(
                        f"not done after {options.timeout:g} s: {_progress(view)}; it "
                        "continues: see 'skep ca ls'. 'skep ca rotate --force' ends it without "
                        "nodes that are down",
                        Exit.TIMED_OUT,
                    )
                await clock.sleep(session.LOOK_PERIOD_S)
                view = await cluster.membership.authority()
        finally:
            progress.done()
        print(f"root certificate: SHA-256 {view.root}")
        print("join tokens are new: skep join-token worker")

    session.run(options, begin)
    session.run(options, script)
