"""The Skep side: three managers of a local cluster without workers."""

from __future__ import annotations

from pathlib import Path

from bench.store.http2 import Tls
from bench.store.members import MARK, Members, Message, RaftState, Server
from skep.api import codec
from skep.domain.identity import manager_host
from skep.domain.messages.control import GetClusterRequest, GetClusterResponse, GetRequest
from skep.domain.messages.files import CreateConfigRequest
from skep.domain.spec.storage import ConfigSpec
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import TlsContexts
from tests.support.managers import Managers


class SkepApi:
    """See `bench.store.members.Api`."""

    name = "skep"
    write_method = "skep.v1.Control/CreateConfig"
    read_method = "skep.v1.Control/GetConfig"
    status_method = "skep.v1.Control/GetCluster"
    status = codec.encode(GetClusterRequest(allow_stale=True))

    def write(self, size_bytes: int) -> Message:
        """Return a request that creates a config of this size."""
        number = MARK.decode()
        spec = ConfigSpec(name=f"bench-{number}", data=b"x" * size_bytes)
        return Message(codec.encode(CreateConfigRequest(request_id=f"bench-{number}", spec=spec)))

    def read(self) -> Message:
        """Return a request that reads a config, including its data."""
        return Message(codec.encode(GetRequest(ref=f"bench-{MARK.decode()}")))

    def raft_state(self, server: str, response: bytes) -> RaftState:
        """Derive the server's role from the leader that it reports."""
        leader = codec.decode(GetClusterResponse, response).leader_id
        if leader is None:
            return RaftState.LOST
        return RaftState.LEADS if leader == server else RaftState.FOLLOWS


def skep(directory: Path) -> Members:
    """Return three managers that store their data in a directory."""
    managers = Managers(directory)
    identities = managers.identities
    context = TlsContexts(Credentials(Path(managers.admin))).client()
    context.set_alpn_protocols(["h2"])
    tls = Tls(context, manager_host(identities.cluster_id))
    servers = {
        name: Server(address, managers.command(name), tls)
        for name, address in zip(managers.names, managers.addresses, strict=True)
    }
    return Members(SkepApi(), servers, directory / "skep.log")
