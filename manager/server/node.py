"""Wires a manager's components together. Used both in production and in the simulator."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING

from skep.api import codec
from skep.domain.address import format_address, parse_address
from skep.domain.base import replace
from skep.domain.identity import Delegation, Identity, current_caller
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import ResponseBatch
from skep.domain.principal import Principal
from skep.errors import CallError, Code
from skep.identity.certificates import read_caller
from skep.manager.api.barrier import ReadBarrier
from skep.manager.api.control import watch
from skep.manager.api.control.audit import AuditLog
from skep.manager.api.control.backups import Backups
from skep.manager.api.control.identity import IdentityService
from skep.manager.api.control.login_links import LoginLinks
from skep.manager.api.control.managers import Managers, Sizes
from skep.manager.api.control.service import Control
from skep.manager.api.control.watch import Watches
from skep.manager.api.diagnose.service import DiagnoseHandler
from skep.manager.api.logs.service import LogBroker
from skep.manager.api.preflight.service import Preflight
from skep.manager.api.webui.context import WebUiContext
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.cluster.leader.components import LeaderComponents
from skep.manager.cluster.leader.status import StatusReporter
from skep.manager.cluster.nodeproxy.attach import AttachProxy
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.forward import ForwardProxy
from skep.manager.cluster.nodeproxy.images import ImageHandlers, PushProxy
from skep.manager.cluster.nodeproxy.task_ops import TaskOperations
from skep.manager.cluster.nodeproxy.volumes import VolumeOperations
from skep.manager.cluster.timeseries.core.retention import TimeSeriesStorage
from skep.manager.cluster.timeseries.service import TimeSeriesService
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.rpc.calls import CallStream
from skep.manager.database.rpc.shared import WithStreams
from skep.manager.database.store.core.authors import delegate
from skep.manager.database.store.store import Store
from skep.manager.operations.upgrades.uploads import UpgradeProxy
from skep.manager.orchestration.endpoints import service as endpoints
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.orchestration.identity.authorizer import Authorizer
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.identity.responses import bound_handler
from skep.manager.server.autolock import Autolock, no_identity
from skep.manager.server.optional import list_optional_children, serve_archive
from skep.manager.server.tables import TableHandler
from skep.runtime.env import DatagramSocket, Env, Listener, Service, Stream, Transport
from skep.runtime.supervisor import Child, Supervisor

if TYPE_CHECKING:
    from skep.client import Cluster
    from skep.manager.api.dockerapi.core.registries import LoginAttempt
    from skep.manager.api.dockerapi.service import DockerApiRouter

log = logging.getLogger(__name__)

SESSION = "skep.v1.Workers/Session"


class ManagerNode:
    """A manager: its store, its Raft node, the leader's components, and its API."""

    def __init__(  # noqa: PLR0913 - the root of one process's object graph
        self,
        env: Env,
        links: Transport,
        config: ManagerConfig,
        *,
        settings: Settings | None = None,
        sizes: Sizes = lambda: (0, 0),
        keys: KeyStore | None = None,
        protect_identity: Callable[[bool], None] = no_identity,
        history: TimeSeriesStorage | None = None,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._env = env
        self.config = config
        me = config.initial_members.get(config.raft_id)
        assert me is not None, "a manager must be one of its database's initial members"
        self._me = me
        self.store = Store(env)
        self.endpoints = EndpointServer(env, self.store, config.cluster_id)
        self._authorizer = Authorizer(env, self.store, config.cluster_id, is_local=config.is_local)
        keys = KeyStore(env.disk, env.rng) if keys is None else keys
        self._autolock = Autolock(env, self.store, keys, protect_identity)
        self.store.on_restored = self.endpoints.on_restored
        self.components = LeaderComponents(env, self.store, config, self.endpoints, on_fatal)
        self.leader = self.components.client
        self.leader.links = links
        self.raft = RaftNode(
            env,
            WithStreams(links, {CALLS: self._serve_manager}),
            config.raft_id,
            config.initial_members,
            self.store,
            cluster=config.cluster_id,
            listen=self._listen_address(me.address),
            settings=settings,
            keys=keys,
            on_leadership=self.components.leadership_changed,
            on_members=self.components.members_changed,
            on_fatal=on_fatal,
            rejection_reason=self._authorizer.peer_denial_reason,
        )
        self.store.attach(self.raft)
        self.leader.unreachable_managers = self._list_unreachable_managers
        self.leader.learners = self._list_learners
        self.leader.releases[config.node_id] = config.release
        self._authorizer.members = lambda: self.raft.members
        barrier = ReadBarrier(env, self.store, self.leader)
        self._authorizer.sync_with_leader = partial(barrier.wait, after_write=True)
        self._authorizer.has_leader = lambda: self.leader.address is not None
        self.endpoints.has_leader = self._is_leader_reachable
        self._audit = AuditLog(env, self.store, self.leader)
        self._authorizer.on_denied = self._audit.record_denial
        self._authorizer.on_unknown_node = self.components.record_unknown_node
        self._execs = ExecProxy(env, self.store, self.leader, config.cluster_id, self._audit.record)
        self._volumes = VolumeOperations(
            env, self.store, self._execs, self._audit.record, serve_archive
        )
        self.components.delete_volume_files = self._volumes.delete
        self._status = StatusReporter(env, self.store, self.leader, self.endpoints, config.node_id)
        self._meter = UserMeter(env)
        self._history = TimeSeriesService(
            env, self.store, self.leader, me.control_address, history, self._meter
        )
        self.components.list_optional_children = partial(
            list_optional_children, self._execs, self._history, self.connect_for
        )
        self._sizes = sizes
        # These actors are created once, because they hold no state that a restart would fix.
        children = (
            Child("leadership", self.components.mailbox, lambda: self.components),
            Child("status", self._status.mailbox, lambda: self._status),
            Child("autolock", self._autolock.mailbox, lambda: self._autolock),
        )
        self._supervisor = Supervisor(env, "manager", children, on_fatal)
        self._listener: Listener | None = None
        self._datagrams: DatagramSocket | None = None
        self.attempt_login: LoginAttempt | None = None
        self._served = Service()
        self.control: Control | None = None

    async def start(self) -> None:
        """Recover the database, join Raft, and start serving calls.

        Raises:
            OSError: An address cannot be bound.
            Fatal: The database cannot be used.
        """
        self._receive_datagrams()
        await self.raft.start()
        self.endpoints.start()
        self._supervisor.start()
        address, service = self._listen_address(self._me.control_address), self._service()
        self._served = service
        self._listener = await self._env.transport.listen(address, service)
        self._env.spawn("history", self._history.run())

    async def stop(self) -> None:
        """Stop the leader's components, transfer leadership, and shut down. Tasks keep running."""
        if self._datagrams is not None:
            self._datagrams.close()
        if self._listener is not None:
            await self._listener.close()
        await self._history.close()
        await self._supervisor.stop()
        await self.raft.stop()
        await self.leader.close()

    @property
    def address(self) -> str:
        """The bound address of the control API."""
        assert self._listener is not None
        return self._listener.address

    @cached_property
    def gateway(self) -> DockerApiRouter:
        """The Docker Engine API handler. Call `start` first, and set `attempt_login` for logins."""
        # Imported lazily, because most clusters never receive a request from a Docker client.
        from skep.manager.api.dockerapi.context import create_context
        from skep.manager.api.dockerapi.service import DockerApiRouter

        assert self._listener is not None
        context = create_context(self._env, self.store, self.leader, self.config, self._served)
        gateway = DockerApiRouter(dataclasses.replace(context, note=self._audit.record))
        if self.attempt_login is not None:
            gateway.enable_logins(self.attempt_login)
        return gateway

    def web_ui_context(self, identity: Identity) -> WebUiContext:
        """Return the web UI's context. Call `start` first.

        `identity` is this manager's identity.
        """
        attend = self._authorizer.run_while_authorized
        return WebUiContext(self._env, self.store, self._served, attend, identity)

    def connect_for(self, author: Principal, delegation: Delegation) -> Cluster:
        """Implement `skep.manager.controllers.delegation.Connect`."""
        from skep.manager.api.webui.client import connect

        return connect(self._env, self._served, delegate(author, delegation))

    async def _serve_manager(self, stream: Stream) -> None:
        """Serve another manager's calls over the Raft transport."""
        if stream.certificate:
            current_caller.set(replace(read_caller(stream.certificate), address=stream.peer))
        service = self._served
        if service.authorize is None or service.authenticate is None:
            raise CallError(Code.UNAVAILABLE, "this manager is still starting")
        await service.authenticate()
        service.authorize(CALLS)
        # The other manager waits for this empty response before it sends calls.
        await stream.send(codec.encode(ResponseBatch()))
        await service.streams[CALLS](stream)

    def _receive_datagrams(self) -> None:
        """Listen for worker heartbeats over UDP.

        If the port is in use, workers fall back to their session streams.
        """
        address = self._listen_address(self._me.control_address)
        if self._env.datagrams is not None:
            try:
                received = self.components.receive_datagram
                self._datagrams = self._env.datagrams.listen(address, received)
                self.components.accepts_datagrams = True
            except OSError as error:
                log.warning("heartbeats=%s failed to listen for datagrams why=%s", address, error)

    def _is_leader_reachable(self) -> bool:
        # A follower that cannot win a pre-vote never forgets its last leader.
        return self.leader.node_id not in (None, *self._list_unreachable_managers())

    def _list_unreachable_managers(self) -> frozenset[str]:
        lost = {id_ for id_, peer in self.raft.progress().items() if not peer.is_reachable}
        members = self.raft.members.members
        return frozenset(member.node_id for member in members if member.raft_id in lost)

    def _list_learners(self) -> frozenset[str]:
        return frozenset(row.node_id for row in self.raft.members.members if not row.is_voter)

    def _listen_address(self, address: str) -> str:
        host = self.config.listen
        return format_address((host, parse_address(address)[1])) if host else address

    def _service(self) -> Service:
        """Return the RPC service with all of this manager's unary and stream handlers."""
        env, store, leader, config = self._env, self.store, self.leader, self.config
        note, authorize = self._audit.record, self._authorizer.authorize
        meter, guard = self._meter, self._authorizer.guard
        preflight = Preflight(
            env, store, self.raft, self.endpoints, leader, self._me.control_address
        )
        control = self.control = Control(
            env,
            store,
            leader,
            note,
            release=config.release,
            meter=meter,
            execs=self._execs,
            connect=self.connect_for,
        )
        managers = Managers(
            env,
            store,
            leader,
            self.raft,
            self._sizes,
            note,
            release=config.release,
            is_local=config.is_local,
            has_public_address=config.has_public_address,
        )
        others = {
            **managers.handlers(),
            **IdentityService(
                env, store, leader, self.raft, config.cluster_id, note, preflight.check_promotion
            ).handlers(),
            **preflight.handlers(),
            **DiagnoseHandler(
                env, store, self.endpoints, leader, self._me.control_address
            ).handlers(),
            **LoginLinks(env, leader, note).handlers(),
            **ImageHandlers(store, leader, self._authorizer.check_valid).handlers(),
            **self._history.handlers(),
            **self._audit.handlers(),
            **self._status.handlers(),
            **TableHandler(env, store, lambda: self._served, self._me.control_address).handlers(),
        }
        handlers = control.handlers() | control.responses.guard(others)
        handlers = {name: bound_handler(meter, name, handle) for name, handle in handlers.items()}
        execs = self._execs
        streams = {
            CALLS: lambda stream: CallStream(env, handlers, authorize, stream, meter).run(),
            SESSION: self.components.serve_session,
            endpoints.METHOD: self.endpoints.serve,
            watch.METHOD: Watches(env, store).serve,
            **LogBroker(env, store, leader, config.cluster_id, note, meter).streams(),
            **Backups(env, store, note, config.cluster_id, config.release).streams(leader),
            **execs.streams(),
            **UpgradeProxy(execs).streams(),
            **self._volumes.streams(leader),
            **TaskOperations(execs).streams(leader),
            **AttachProxy(execs).streams(leader),
            **ForwardProxy(execs).streams(leader),
            **PushProxy(env, store, execs, note).streams(leader),
        }
        return Service(
            calls={method: meter.meter_call(handle) for method, handle in handlers.items()},
            streams={
                method: guard(meter.meter_stream(method, serve))
                for method, serve in streams.items()
            },
            authorize=authorize,
            authenticate=self._authorizer.recognize,
            guard=guard,
            meter=meter,
        )
