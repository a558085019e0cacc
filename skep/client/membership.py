"""Cluster membership: join tokens, node roles, and the CA."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from skep.client.calls import ResourceClient
from skep.domain.address import CONTROL_PORT
from skep.domain.messages.joining import (
    AuthorityView,
    GetAuthorityRequest,
    GetJoinTokenRequest,
    GetJoinTokenResponse,
    RotateRootRequest,
    SetNodeRoleRequest,
)
from skep.domain.messages.preflight import CheckPromotionRequest, CheckPromotionResponse
from skep.domain.rows.nodes import Node, NodeRole

SERVICE = "skep.v1.Identity"


def format_join_command(response: GetJoinTokenResponse, flags: Iterable[str] = ()) -> str:
    """Return the command that adds a machine to the cluster. It contains the secret token."""
    address = response.managers[0].removesuffix(f":{CONTROL_PORT}")
    return shlex.join(("skep", "join", response.token, address, *flags))


class Membership(ResourceClient):
    """Operations on join tokens, node roles, and the cluster's CA."""

    async def join_token(
        self, role: NodeRole, *, rotate: bool = False, lifetime_s: int | None = None
    ) -> GetJoinTokenResponse:
        """Get or rotate the join token for a role.

        Args:
            role: The role that the token grants to joining machines.
            rotate: Replace the token, which invalidates the previous token.
            lifetime_s: With `rotate`, how long the new token and later tokens are valid. 0 means
                that they never expire. Defaults to the current lifetime.

        Returns:
            The token, its expiration time, and the managers' addresses.

        Raises:
            InvalidArgument: The lifetime is too short, or is changed without `rotate`.
            PermissionDenied: The caller is not an admin.
        """
        request = GetJoinTokenRequest(role=role, rotate=rotate, lifetime_s=lifetime_s)
        return await self._caller.call(
            "GetJoinToken", request, GetJoinTokenResponse, service=SERVICE
        )

    async def check_promotion(self, ref: str) -> tuple[str, ...]:
        """Check that a worker can become a manager, without changing anything.

        `set_role` runs the same checks, but does not return their warnings.

        Args:
            ref: Name, ID, or unique ID prefix of the node.

        Returns:
            Warnings about problems that do not prevent the promotion, and about skipped checks.

        Raises:
            NotFound: The node does not exist.
            FailedPrecondition: A manager's port is in use on the node, or is unreachable.
            PermissionDenied: The caller is not an admin.
        """
        request = CheckPromotionRequest(ref=ref)
        response = await self._caller.call(
            "CheckPromotion", request, CheckPromotionResponse, service=SERVICE
        )
        return response.warnings

    async def set_role(self, ref: str, role: NodeRole) -> Node:
        """Promote a node to manager or demote it to worker. Its tasks keep running.

        A promoted node is ready once `Cluster.managers` lists it.

        Args:
            ref: Name, ID, or unique ID prefix of the node.
            role: The new role.

        Returns:
            The updated node.

        Raises:
            NotFound: The node does not exist.
            FailedPrecondition: The remaining reachable managers would not form a majority, or the
                node cannot work as a manager; see `check_promotion`.
            PermissionDenied: The caller is not an admin.
        """
        request = SetNodeRoleRequest(ref=ref, role=role)
        return await self._caller.call("SetNodeRole", request, Node, service=SERVICE)

    async def authority(self) -> AuthorityView:
        """Get the cluster's certificate authority.

        Returns:
            The CA, including the progress of any root rotation.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        return await self._caller.call(
            "GetAuthority", GetAuthorityRequest(), AuthorityView, service=SERVICE
        )

    async def rotate_root(self, *, force: bool = False) -> AuthorityView:
        """Start rotating the root CA certificate, unless a rotation is already in progress.

        Args:
            force: Instead, finish the rotation in progress without waiting for nodes that are down.
                Those nodes must rejoin the cluster.

        Returns:
            The CA. Call `authority` to follow the progress.

        Raises:
            FailedPrecondition: `force` is set, but no rotation is in progress or nodes that are up
                still need a new certificate.
            PermissionDenied: The caller is not an admin.
        """
        request = RotateRootRequest(force=force)
        return await self._caller.call("RotateRoot", request, AuthorityView, service=SERVICE)
