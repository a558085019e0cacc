"""The manager process: `python -m skep.manager.main --config FILE`.

On SIGTERM or SIGINT, the manager transfers leadership and exits, leaving tasks running. The exit
code is 0 after a signal, 1 after an error that a restart may fix, and 2 if the configuration is
invalid, the database is unusable, or the manager was removed from its cluster.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import random
import resource
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import msgspec

from skep import __version__, telemetry
from skep.domain.address import (
    DOCKER_PORT,
    DOCKER_SOCKET,
    WEB_UI_PORT,
    format_address,
    is_loopback,
    parse_address,
    select_private_hosts,
)
from skep.domain.base import ClusterId, NodeId
from skep.domain.checks.service import check_address_pools
from skep.domain.identity import Role
from skep.domain.rows.objects import DEFAULT_SUBNET_PREFIX
from skep.domain.spec.service import ENGINES, PROCESS
from skep.errors import Fatal, Rejected
from skep.identity.adapters.credentials import Credentials, check_identity_release
from skep.identity.adapters.privatekey import decrypt_private_key, protect_private_key, serve_key
from skep.identity.adapters.tls import browser_context
from skep.manager.api.dockerapi.adapters.http import HttpServer
from skep.manager.api.dockerapi.adapters.registry import attempt_login
from skep.manager.api.dockerapi.adapters.tls import ServerCertificate
from skep.manager.api.webui.adapters.listener import CustomCertificates, WebUiListener
from skep.manager.cluster.certificates.adapters.authority import AcmeAuthority
from skep.manager.cluster.certificates.adapters.lego import find_lego
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.cluster.timeseries.adapters.threaded import ThreadedDatabase
from skep.manager.database.raft.core.guard import LogBroken
from skep.manager.database.raft.core.members import Member, Members, sorted_members
from skep.manager.database.raft.core.model import DiskFailed, RemovedFromCluster
from skep.manager.database.raft.replica import StateFailed
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.orchestration.identity.permissions import SERVICES
from skep.manager.server.adapters import garbage, metrics, unlocking
from skep.manager.server.adapters.addresses import (
    ExtraAddresses,
    MultihomedDatagrams,
    MultihomedTransport,
)
from skep.manager.server.adapters.authority import read_bootstrap_ca, watch_ca
from skep.manager.server.adapters.metrics import database_bytes
from skep.manager.server.adapters.public_listeners import Hosts, follow_setting
from skep.manager.server.adapters.renewal import run_certificate_renewal
from skep.manager.server.node import ManagerNode
from skep.rpc.datagrams import UdpSockets
from skep.rpc.eventloop import read_all_events
from skep.rpc.server import MESSAGE_LIMIT_BYTES
from skep.rpc.tcp import TcpTransport
from skep.rpc.transport import GrpcTransport
from skep.runtime import fastloop
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, real_env
from skep.runtime.memlock import clear_ambient_capabilities, lock_code
from skep.runtime.processlog import configure_logging
from skep.runtime.sandbox import ProcessSandbox
from skep.runtime.shutdown import run_daemon, stop_on_signals

log = logging.getLogger("skep.manager")

# More than the number of connections that can arrive within the handshake timeout.
MAX_OPEN_FILES = 65_536
# Time allowed for a graceful shutdown to transfer leadership and sync the journal.
STOP_DEADLINE_S = 5.0


# Relative to the data directory.
HISTORY_FILE = "history.db"


class PeerFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A peer manager in manager.json."""

    raft: str
    control: str
    node_id: str
    name: str


class ConfigFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of manager.json.

    `address_pools`, `subnet_prefix`, `initial_routes`, `default_engine` and `mesh_mtu` apply only
    to a new cluster.
    """

    name: str
    node_id: str
    cluster_id: str
    raft_id: int
    control: str
    raft: str
    metrics: str
    peers: dict[str, PeerFile]
    """The other initial members of a new database, by Raft ID."""
    joins: bool = False
    """Whether this manager joins an existing cluster instead of initializing a database."""
    is_local: bool = False
    """Whether the whole cluster is on one machine; see `ManagerConfig`."""
    listen: str = ""
    """IP address to bind instead of the advertised addresses in `control` and `raft`."""
    also_listen: tuple[str, ...] = ()
    """Further advertised IP addresses. Each is bound too, once this machine has it."""
    data_dir: str
    identity: str
    """Directory with the manager's identity; see `skep.identity.adapters.credentials`."""
    block: int
    address_pools: tuple[str, ...] = ()
    default_engine: str = PROCESS
    subnet_prefix: int = DEFAULT_SUBNET_PREFIX
    mesh_mtu: int = 0
    initial_routes: str = ""


def main() -> None:
    """Run the manager until it receives a signal or fails."""
    parser = argparse.ArgumentParser(prog="skep-manager", description=__doc__)
    parser.add_argument("--config", required=True, type=Path, help="manager.json")
    arguments = parser.parse_args()
    configure_logging()
    clear_ambient_capabilities()
    _raise_open_file_limit()
    try:
        config = msgspec.json.decode(arguments.config.read_bytes(), type=ConfigFile)
        check_identity_release(Path(config.identity))
        check_address_pools(config.address_pools, config.subnet_prefix)
        if config.default_engine not in ENGINES:
            raise Rejected(
                f"default_engine: unknown engine {config.default_engine!r}; must be one of: "
                f"{', '.join(ENGINES)}"
            )
        disk = RealDisk(Path(config.data_dir))
        code = run_daemon(fastloop.runner(), _run(config, disk))
        disk.close()
    except (OSError, DiskFailed) as error:
        print(f"skep-manager: {error}", file=sys.stderr)
        sys.exit(1)
    except (msgspec.DecodeError, Rejected, Fatal) as error:
        print(f"skep-manager: {arguments.config}: {error}", file=sys.stderr)
        sys.exit(2)
    sys.exit(code)


def _raise_open_file_limit() -> None:
    """Raise the open file limit.

    Unauthenticated connections stay open until their handshake fails, and must not use up the file
    descriptors that the database needs.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    desired = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(MAX_OPEN_FILES, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, desired), hard))


# A frame between managers may contain the largest message that a client can send or receive.
LINK_FRAME_BYTES = 2 * MESSAGE_LIMIT_BYTES

# Errors that a restart would not fix.
PERMANENT_ERRORS = (RemovedFromCluster, LogBroken, StateFailed)


async def _run(config: ConfigFile, disk: RealDisk) -> int:
    read_all_events()
    exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def fatal(error: BaseException) -> None:
        log.critical("manager=%s exiting why=%s", config.name, error, exc_info=error)
        if not exit_code.done():
            exit_code.set_result(2 if isinstance(error, PERMANENT_ERRORS) else 1)

    def stop() -> None:
        if not exit_code.done():
            exit_code.set_result(0)

    stop_on_signals(stop)
    keys, is_serving_metrics = KeyStore(disk, random.SystemRandom()), False
    if keys.is_locked:
        # The identity's private key is also locked, so until the manager is unlocked, metrics can
        # be served only on loopback.
        is_serving_metrics = telemetry.serve(config.metrics, None)
        if not await _wait_for_unlock(config, keys, exit_code):
            return await exit_code
    await keys.open()
    identity, secret = Path(config.identity), keys.identity_secret
    credentials = Credentials(identity, partial(decrypt_private_key, secret=secret))
    env, extra = _create_env(config, credentials, disk)
    node = ManagerNode(
        env,
        MultihomedTransport(TcpTransport(LINK_FRAME_BYTES, credentials), extra),
        _manager_config(config),
        sizes=partial(database_bytes, Path(config.data_dir)),
        keys=keys,
        protect_identity=lambda is_locked: protect_private_key(
            identity / "key.pem", secret, encrypt=is_locked
        ),
        history=ThreadedDatabase(Path(config.data_dir) / HISTORY_FILE),
        on_fatal=fatal,
    )
    node.leader.node_links = partial(TcpTransport, LINK_FRAME_BYTES, credentials, Role.WORKER)
    node.components.authority = AcmeAuthority()
    node.leader.has_lego = lambda: find_lego() is not None
    node.components.manages_storage = True
    node.attempt_login = attempt_login
    watch_ca(node.store, config.cluster_id, credentials)
    env.spawn("identity", credentials.watch(env))
    env.spawn(
        "identity/key", serve_key(credentials.directory, lambda: credentials.tls_material.key)
    )
    await node.start()
    http = env.spawn("http", _serve_http(extra.env, node, config, credentials))
    renewal = run_certificate_renewal(env, node.store, credentials, node.address)
    env.spawn("identity/renewal", renewal)
    metrics.register(node)
    if not is_serving_metrics:
        _serve_metrics(extra, config.metrics, credentials)
    telemetry.watch_loop(env)
    telemetry.watch_certificate(credentials)
    telemetry.watch_gc()
    lock_code()
    garbage.configure()
    env.spawn("garbage", garbage.collect_periodically(env))
    log.info("manager=%s control=%s raft=%s", config.name, node.address, config.raft)
    code = await exit_code
    try:
        async with asyncio.timeout(STOP_DEADLINE_S):
            http.cancel()
            await asyncio.wait((http,))
            await node.stop()
    except TimeoutError:
        log.warning("manager=%s did not stop in time", config.name)
    return code


def _create_env(
    config: ConfigFile, credentials: Credentials, disk: RealDisk
) -> tuple[Env, ExtraAddresses]:
    transport, datagrams = GrpcTransport(SERVICES, credentials), UdpSockets()
    env = real_env(config.name, transport, disk, datagrams)
    env = env._replace(clock=fastloop.PreciseClock(), sandbox=ProcessSandbox())
    extra = ExtraAddresses(env, config.also_listen)
    multihomed = env._replace(
        transport=MultihomedTransport(transport, extra),
        datagrams=MultihomedDatagrams(datagrams, extra),
    )
    return multihomed, extra


def _serve_metrics(extra: ExtraAddresses, address: str, credentials: Credentials) -> None:
    async def bind(other: tuple[str, int]) -> None:
        telemetry.serve(format_address(other), credentials)

    if telemetry.serve(address, credentials):
        extra.bind(parse_address(address)[1], bind)


async def _serve_http(
    env: Env, node: ManagerNode, config: ConfigFile, credentials: Credentials
) -> None:
    """Serve the Docker Engine API and the web UI until canceled.

    A port that is in use causes only a warning, because the manager's other work is more important.
    """
    local = _create_docker_server(env, node, credentials)
    try:
        local.listen_unix(Path(config.data_dir) / DOCKER_SOCKET)
    except OSError as error:
        log.warning("docker-api=%s failed to listen why=%s", DOCKER_SOCKET, error)
    serve = partial(_listen_http, env, node, config, credentials)
    try:
        await follow_setting(node.store, *_list_http_hosts(config), serve)
    finally:
        await local.close()


@contextlib.asynccontextmanager
async def _listen_http(
    env: Env, node: ManagerNode, config: ConfigFile, credentials: Credentials, hosts: Hosts
) -> AsyncIterator[None]:
    log.info("web UI and Docker API addresses=%s", ",".join(hosts) or "none")
    certificate = partial(ServerCertificate, env, node.store, credentials, _hosts(config))
    docker_api = _create_docker_server(env, node, credentials)
    docker_tls, web_tls, web_hosts = certificate().context(), None, hosts[:1]
    if not is_loopback(parse_address(config.control)[0]):
        find = CustomCertificates(node.store, credentials).find
        web_tls, web_hosts = certificate(make=browser_context, find=find).context(), hosts
    servers: list[HttpServer | WebUiListener] = [docker_api]

    async def bind_docker_api(address: tuple[str, int]) -> None:
        docker_api.listen_tls(address, docker_tls)

    async def bind_web_ui(address: tuple[str, int]) -> None:
        web_ui = WebUiListener(node.web_ui_context(credentials.identity), credentials)
        web_ui.listen(address, web_tls)
        servers.append(web_ui)

    bindings = (
        ExtraAddresses(env, hosts).bind(DOCKER_PORT, bind_docker_api),
        ExtraAddresses(env, web_hosts).bind(WEB_UI_PORT, bind_web_ui),
    )
    try:
        yield
    finally:
        for binding in bindings:
            binding.cancel()
        for server in reversed(servers):
            await server.close()


def _create_docker_server(env: Env, node: ManagerNode, credentials: Credentials) -> HttpServer:
    # The first request creates the gateway.
    return HttpServer(env, lambda request: node.gateway.serve(request), credentials.identity)


def _list_http_hosts(config: ConfigFile) -> tuple[Hosts, Hosts]:
    """Return all addresses that the manager binds, and the addresses that are not exposed."""
    advertised = parse_address(config.control)[0]
    listening, others = config.listen or advertised, config.also_listen
    return (listening, *others), select_private_hosts(advertised, listening, others)


def _hosts(config: ConfigFile) -> tuple[str, ...]:
    """Return the hostnames and addresses at which clients may reach this manager."""
    others = (host for host in config.also_listen if host != "0.0.0.0")
    hosts = (parse_address(config.control)[0], *others, config.name, "localhost", "127.0.0.1")
    return tuple(dict.fromkeys(hosts))


async def _wait_for_unlock(
    config: ConfigFile, keys: KeyStore, exit_code: asyncio.Future[int]
) -> bool:
    """Wait for the unlock key. Return False if the process must exit before it arrives."""
    log.warning(
        "manager=%s is locked and inactive: run 'skep unlock' on this machine with the unlock key "
        "%s",
        config.name,
        keys.lock,
    )
    metrics.LOCKED.set(1)
    unlock_task = asyncio.ensure_future(unlocking.wait_for_key(Path(config.data_dir), keys))
    await asyncio.wait((unlock_task, exit_code), return_when=asyncio.FIRST_COMPLETED)
    if not unlock_task.done():
        unlock_task.cancel()
        return False
    unlock_task.result()
    metrics.LOCKED.set(0)
    log.info("manager=%s is unlocked", config.name)
    return True


def _manager_config(config: ConfigFile) -> ManagerConfig:
    all_hosts, private_hosts = _list_http_hosts(config)
    return ManagerConfig(
        cluster_id=ClusterId(config.cluster_id),
        node_id=NodeId(config.node_id),
        block=config.block,
        raft_id=config.raft_id,
        initial_members=initial_members(config),
        listen=config.listen,
        has_public_address=all_hosts != private_hosts,
        cluster_name="" if config.is_local else config.name,
        address_pools=config.address_pools,
        initial_routes=config.initial_routes,
        default_engine=config.default_engine,
        subnet_prefix=config.subnet_prefix,
        mesh_mtu=config.mesh_mtu,
        authority=read_bootstrap_ca(Path(config.identity)),
        release=__version__,
        is_local=config.is_local,
    )


def initial_members(config: ConfigFile) -> Members:
    """Return the Raft members with which a new database is initialized.

    A joining manager lists only itself and learns the other members from the leader.
    """
    me = Member(
        config.raft_id,
        config.raft,
        not config.joins,
        config.node_id,
        config.name,
        config.control,
    )
    if config.joins:
        return Members((me,))
    peers = (
        Member(int(raft_id), peer.raft, True, peer.node_id, peer.name, peer.control)
        for raft_id, peer in config.peers.items()
    )
    return sorted_members((me, *peers))


if __name__ == "__main__":
    main()
