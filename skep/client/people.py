"""Users of the cluster, and the audit log. Most calls are for admins only."""

from __future__ import annotations

from skep.client.calls import Part
from skep.domain.messages.control import RemoveResponse
from skep.domain.rows.people import (
    CreatePageLinkRequest,
    CreateUserRequest,
    GetRightsRequest,
    ListAuditRequest,
    ListAuditResponse,
    ListUsersRequest,
    ListUsersResponse,
    PageLink,
    Quota,
    RenewUserRequest,
    Rights,
    RotateUserRequest,
    SetQuotaRequest,
    User,
    UserCertificate,
    UserRole,
)

SERVICE = "skep.v1.People"


class People(Part):
    """Users. Their private keys stay with the caller: managers get public keys (PEM, P-256)."""

    async def list(self, *, is_stale: bool = False) -> ListUsersResponse:
        """All users, by name, and what deployers have of their quotas."""
        request = ListUsersRequest(is_stale=is_stale)
        return await self._caller.call("ListUsers", request, ListUsersResponse, service=SERVICE)

    async def set_quota(
        self, name: str, quota: Quota, *, ports_added: str = "", ports_removed: str = ""
    ) -> User:
        """Replace a user's quota, and change the ports that a deployer may publish by lists such as
        "80,443,8000-8099". Raises NotFound, and InvalidArgument for an admin or invalid ports."""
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
        """Create a user with a certificate for the key. `stacks` are patterns such as "shop-*" that
        limit the user, `images` are patterns such as "shop/*" of those that the user may push; none
        means no limit. Raises AlreadyExists, InvalidArgument."""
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
        """Issue a new certificate and revoke all earlier ones. Raises NotFound."""
        request = RotateUserRequest(
            request_id=self._caller.ids.new_id(), ref=name, public_key=public_key
        )
        return await self._caller.call("RotateUser", request, UserCertificate, service=SERVICE)

    async def renew(self, public_key: bytes) -> UserCertificate:
        """Issue another certificate to the caller; the present one stays valid until it expires."""
        request = RenewUserRequest(request_id=self._caller.ids.new_id(), public_key=public_key)
        return await self._caller.call("RenewUser", request, UserCertificate, service=SERVICE)

    async def remove(self, name: str) -> RemoveResponse:
        """Remove a user; this refuses new calls and ends open streams at once. Raises NotFound, and
        Refused for the only admin."""
        return await self._remove("RemoveUser", name, service=SERVICE)

    async def rights(self, *, service: str = "", stack: str = "") -> Rights:
        """The caller's rights to a service, or to the stack of a name. Raises NotFound."""
        request = GetRightsRequest(service=service, stack=stack)
        return await self._caller.call("GetRights", request, Rights, service=SERVICE)

    async def audit(
        self, *, after: int = 0, limit: int = 0, is_stale: bool = False
    ) -> ListAuditResponse:
        """The audit log, oldest first: the newest `limit` entries (0: all) after version `after`.
        Continue after the version of the answer."""
        request = ListAuditRequest(after=after, limit=limit, is_stale=is_stale)
        return await self._caller.call("ListAudit", request, ListAuditResponse, service=SERVICE)

    async def page_link(self) -> PageLink:
        """A link by which a browser logs in to the managers' web page as the caller, once and
        soon."""
        request = CreatePageLinkRequest()
        return await self._caller.call("CreatePageLink", request, PageLink, service=SERVICE)
