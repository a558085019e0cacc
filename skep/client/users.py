"""Users and the audit log. Most of these calls require the admin role."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.control import RemoveResponse
from skep.domain.rows.users import (
    CreateLoginLinkRequest,
    CreateUserRequest,
    GetPermissionsRequest,
    ListAuditEntriesRequest,
    ListAuditEntriesResponse,
    ListUsersRequest,
    ListUsersResponse,
    LoginLink,
    Permissions,
    Quota,
    RenewUserRequest,
    RotateUserRequest,
    SetQuotaRequest,
    User,
    UserCertificate,
    UserRole,
)

SERVICE = "skep.v1.Users"


class Users(ResourceClient):
    """Operations on users. Managers receive only public keys (PEM, P-256), never private keys."""

    async def list(self, *, allow_stale: bool = False) -> ListUsersResponse:
        """List users.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The users, sorted by name, and the quota usage of each deployer.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        request = ListUsersRequest(allow_stale=allow_stale)
        return await self._caller.call("ListUsers", request, ListUsersResponse, service=SERVICE)

    async def set_quota(
        self, name: str, quota: Quota, *, ports_added: str = "", ports_removed: str = ""
    ) -> User:
        """Replace a user's quota, and change the ports that the user may publish.

        Args:
            name: Name of the user.
            quota: The new quota.
            ports_added: Ports to allow, such as "80,443,8000-8099".
            ports_removed: Ports to disallow, in the same format.

        Returns:
            The updated user.

        Raises:
            NotFound: The user does not exist.
            InvalidArgument: The user is an admin, a limit is negative, or a port list is invalid.
            PermissionDenied: The caller is not an admin.
        """
        request = SetQuotaRequest(
            request_id=self._caller.ids.new_id(),
            ref=name,
            quota=quota,
            ports_added=ports_added,
            ports_removed=ports_removed,
        )
        return await self._caller.call("SetQuota", request, User, service=SERVICE)

    async def create(
        self,
        name: str,
        role: UserRole,
        public_key: bytes,
        *,
        stacks: tuple[str, ...] = (),
        images: tuple[str, ...] = (),
    ) -> UserCertificate:
        """Create a user and issue a certificate.

        Args:
            name: Name of the user.
            role: The user's role.
            public_key: The user's P-256 public key, in PEM format.
            stacks: Patterns such as "shop-*" that restrict the user to matching stacks. By default,
                there is no restriction.
            images: Patterns such as "shop/*" that restrict which images the user may push. By
                default, there is no restriction.

        Returns:
            The user's certificate.

        Raises:
            InvalidArgument: The name, the key or a pattern is invalid, or patterns are set for an
                admin.
            AlreadyExists: The name is already in use.
            FailedPrecondition: The cluster has no CA.
            PermissionDenied: The caller is not an admin.
        """
        request = CreateUserRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            role=role,
            stacks=stacks,
            images=images,
            public_key=public_key,
        )
        return await self._caller.call("CreateUser", request, UserCertificate, service=SERVICE)

    async def rotate(self, name: str, public_key: bytes) -> UserCertificate:
        """Issue a new certificate for a user and revoke all earlier certificates.

        Args:
            name: Name of the user.
            public_key: The user's new P-256 public key, in PEM format.

        Returns:
            The new certificate. Its `notes` are the same as those of `remove`.

        Raises:
            NotFound: The user does not exist.
            InvalidArgument: The key is invalid.
            FailedPrecondition: The user is the caller.
            PermissionDenied: The caller is not an admin.
        """
        request = RotateUserRequest(
            request_id=self._caller.ids.new_id(), ref=name, public_key=public_key
        )
        return await self._caller.call("RotateUser", request, UserCertificate, service=SERVICE)

    async def renew(self, public_key: bytes) -> UserCertificate:
        """Renew the caller's certificate. The current certificate stays valid until it expires.

        Args:
            public_key: The public key of the caller's current certificate, in PEM format.

        Returns:
            The new certificate.

        Raises:
            InvalidArgument: The key does not match the caller's certificate.
            PermissionDenied: The caller is not a user.
        """
        request = RenewUserRequest(request_id=self._caller.ids.new_id(), public_key=public_key)
        return await self._caller.call("RenewUser", request, UserCertificate, service=SERVICE)

    async def remove(self, name: str) -> RemoveResponse:
        """Remove a user, which immediately rejects new calls and closes open streams.

        For an admin, both join tokens are replaced.

        Args:
            name: Name of the user.

        Returns:
            The removed user. Its `notes` list what the user set up that remains in effect.

        Raises:
            NotFound: The user does not exist.
            FailedPrecondition: The user is the only admin.
            PermissionDenied: The caller is not an admin.
        """
        return await self._remove("RemoveUser", name, service=SERVICE)

    async def permissions(self, *, service: str = "", stack: str = "") -> Permissions:
        """Get the caller's permissions for a service or a stack.

        Args:
            service: Name or ID of the service.
            stack: Name of the stack. Ignored if `service` is set.

        Returns:
            The operations that the caller is allowed to perform.

        Raises:
            NotFound: The service does not exist.
        """
        request = GetPermissionsRequest(service=service, stack=stack)
        return await self._caller.call("GetPermissions", request, Permissions, service=SERVICE)

    async def audit(
        self, *, after: int = 0, limit: int = 0, allow_stale: bool = False
    ) -> ListAuditEntriesResponse:
        """Read the audit log.

        Args:
            after: Return only entries after this version. To continue reading, pass the version
                from the previous response.
            limit: Return only this many of the latest entries. 0 means no limit.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The entries, oldest first, and the version at which they were read.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        request = ListAuditEntriesRequest(after=after, limit=limit, allow_stale=allow_stale)
        return await self._caller.call(
            "ListAuditEntries", request, ListAuditEntriesResponse, service=SERVICE
        )

    async def create_login_link(self) -> LoginLink:
        """Create a link that logs a browser in to the web UI as the caller.

        Returns:
            A short-lived link that can be used once.

        Raises:
            PermissionDenied: The caller has no cluster certificate.
        """
        request = CreateLoginLinkRequest()
        return await self._caller.call("CreateLoginLink", request, LoginLink, service=SERVICE)
