"""Lists, adds and removes managers."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.client.errors import InvalidArgument, NotFound, Unavailable
from skep.domain.base import NodeId, matches_id
from skep.domain.messages.managers import (
    AddManagerRequest,
    ChangeManagersResponse,
    ListManagersRequest,
    ListManagersResponse,
    ManagerView,
    RemoveManagerRequest,
    TransferLeadershipRequest,
)

# An election takes about a second.
POLL_INTERVAL_S = 0.1


class Managers(ResourceClient):
    """Operations on managers, which replicate the cluster's database."""

    async def list(self) -> tuple[ManagerView, ...]:
        """List managers. This works without a leader.

        Returns:
            The managers, sorted by name.

        Raises:
            Unavailable: No manager responded before the deadline.
        """
        return (await self.snapshot()).managers

    async def snapshot(self, *, deadline_s: float | None = None) -> ListManagersResponse:
        """List managers together with the state of the Raft group. This works without a leader.

        Args:
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.

        Returns:
            The managers, the leader's ID, and the current term.

        Raises:
            Unavailable: No manager responded before the deadline.
        """
        return await self._caller.call(
            "ListManagers", ListManagersRequest(), ListManagersResponse, deadline_s=deadline_s
        )

    async def get(self, ref: str) -> ManagerView:
        """Get a manager.

        Args:
            ref: Name, node ID, or unique node ID prefix of the manager.

        Returns:
            The manager.

        Raises:
            NotFound: The manager does not exist.
        """
        return find(await self.list(), ref)

    async def add(
        self,
        name: str,
        *,
        control_address: str,
        raft_address: str,
        node_id: str = "",
        raft_id: int = 0,
    ) -> ManagerView:
        """Add a manager to the Raft group.

        Start the manager before or after this call, with the returned IDs and `joins` in its
        manager.json. It becomes a voter once it has received the database.

        Args:
            name: Name of the manager.
            control_address: Address of its control API, as "host:port".
            raft_address: Address for Raft traffic, as "host:port".
            node_id: ID of the machine's node, if it is already a node.
            raft_id: Set this only to retry an earlier call. By default, a new ID is generated.

        Returns:
            The new manager.

        Raises:
            InvalidArgument: The name is empty or an address is invalid.
            AlreadyExists: Another node has this name.
            FailedPrecondition: The Raft group rejected the membership change.
            PermissionDenied: The caller is not an admin.
        """
        ids = self._caller.ids
        request = AddManagerRequest(
            name=name,
            node_id=NodeId(node_id or ids.new_id()),
            raft_id=raft_id or ids.new_raft_id(),
            control_address=control_address,
            raft_address=raft_address,
        )
        await self._caller.call("AddManager", request, ChangeManagersResponse)
        return await self.get(request.node_id)

    async def remove(self, ref: str) -> ManagerView:
        """Permanently remove a manager, which makes its process exit.

        If the manager is the leader, it transfers leadership first.

        Args:
            ref: Name, node ID, or unique node ID prefix of the manager.

        Returns:
            The manager as it was before the removal.

        Raises:
            NotFound: The manager does not exist.
            FailedPrecondition: The remaining reachable managers would not form a majority.
            PermissionDenied: The caller is not an admin.
        """
        manager = await self.get(ref)
        request = RemoveManagerRequest(raft_id=manager.raft_id)
        await self._caller.call("RemoveManager", request, ChangeManagersResponse)
        return manager

    async def transfer_leadership(self, ref: str | None = None) -> ManagerView:
        """Transfer leadership to another manager and wait for the election.

        Args:
            ref: Name or node ID of the new leader. Defaults to the manager with the most up-to-date
                log.

        Returns:
            The new leader.

        Raises:
            NotFound: The manager does not exist.
            FailedPrecondition: The manager is unreachable or cannot become the leader.
            Unavailable: No leader was elected before the client's deadline.
            PermissionDenied: The caller is not an admin.
        """
        raft_id = None if ref is None else (await self.get(ref)).raft_id
        request = TransferLeadershipRequest(raft_id=raft_id)
        await self._caller.call("TransferLeadership", request, ChangeManagersResponse)
        clock = self._caller.clock
        deadline = clock.now() + self._caller.deadline_s
        while clock.now() < deadline:
            snapshot = await self.snapshot()
            if snapshot.leader_id is not None:
                return find(snapshot.managers, snapshot.leader_id)
            await clock.sleep(POLL_INTERVAL_S)
        raise Unavailable(f"no leader was elected within {self._caller.deadline_s:g} s")


def find(managers: tuple[ManagerView, ...], ref: str) -> ManagerView:
    """Return the manager that matches `ref`.

    Raises:
        NotFound: No manager matches.
        InvalidArgument: Several managers match.
    """
    exact = [manager for manager in managers if ref in (manager.name, manager.node_id)]
    matches = exact or [manager for manager in managers if matches_id(ref, manager.node_id)]
    if len(matches) == 1:
        return matches[0]
    names = ", ".join(manager.name for manager in managers)
    if matches:
        raise InvalidArgument(f"{ref!r} matches multiple managers; available managers: {names}")
    raise NotFound(f"manager {ref!r} not found; available managers: {names}")
