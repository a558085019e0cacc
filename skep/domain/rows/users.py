"""Users, quotas and the audit log."""

from __future__ import annotations

import enum
import re
from fnmatch import fnmatchcase

from skep.domain import node_limits
from skep.domain.base import ClusterId, Struct
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.domain.principal import STACK_PREFIX, Principal
from skep.domain.rows.objects import Object

# The initial user of a new cluster. Until its first rotation, any certificate with this name is
# accepted, because the certificate predates the database.
FIRST_ADMIN = "admin"
ROOT_USER = "@root"
"""The account of the stacks that root on a manager made follow a repository before 0.5.0."""
STACKS_PATTERN = re.compile(r"[A-Za-z0-9_.*?\[\]!-]{1,128}")
"""Matches a glob pattern for stack names, such as "shop-*"."""
IMAGES_PATTERN = re.compile(r"[a-z0-9_.*?\[\]!/-]{1,255}")
"""Matches a glob pattern for image names, such as "shop/*"."""


def is_stack_account(name: str) -> bool:
    """Return whether a name is that of a `User` row that only holds limits of followed stacks."""
    return name == ROOT_USER or name.startswith(STACK_PREFIX)


class UserRole(enum.Enum):
    """The role of a user. Viewers can read, deployers can change stacks, and admins have full
    access.
    """

    VIEWER = "viewer"
    DEPLOYER = "deployer"
    ADMIN = "admin"

    @property
    def certificate_role(self) -> Role:
        """The corresponding role in certificates."""
        return Role(self.value)

    def includes(self, other: UserRole) -> bool:
        """Return whether this role may do everything that `other` may."""
        order = list(UserRole)
        return order.index(self) >= order.index(other)


class Quota(Struct, frozen=True, kw_only=True):
    """The resource limits of a deployer or viewer."""

    tasks: int = 5_000
    """Maximum number of desired tasks."""
    objects: int = 1_000
    """Maximum number of services, stacks, networks, volumes, configs and secrets."""
    data_bytes: int = 64 * 1024**2
    """Maximum size of these objects in the database, including earlier revisions."""
    streams: int = 100
    """Maximum number of open streams per manager, such as watches, logs and exec sessions."""
    log_bytes: int = 10 * 1024**3
    """Maximum log size of each task on its node."""
    memory_bytes: int = node_limits.USER_MEMORY_BYTES
    """Maximum node memory for the configs, secrets, project files and tmpfs volumes of tasks."""
    disk_bytes: int = node_limits.USER_DISK_BYTES
    """Maximum size of the logs and volume seeds of all tasks. It separately limits pushed images,
    and retained copies of volumes.
    """
    checks: int = node_limits.USER_CHECKS_PER_S
    """Maximum number of health, readiness and leader checks per second, across all tasks."""
    devices: int = 0
    """Maximum number of GPUs and other CDI devices that all tasks reserve or share."""


class Usage(Struct, frozen=True, kw_only=True):
    """A user's quota usage. An object counts against the user who last changed it."""

    user: str
    tasks: int = 0
    objects: int = 0
    data_bytes: int = 0


class User(Object, frozen=True, kw_only=True):
    """A human or automated user. Its ID is the user name."""

    role: UserRole
    stacks: tuple[str, ...] = ()
    """Stack name patterns, such as "shop-*". A deployer can change only matching stacks, and a
    deployer or viewer can read only the logs of matching stacks. Empty means unrestricted.
    """
    serials: tuple[str, ...] = ()
    """Serial numbers of the accepted certificates. If empty, any certificate with the user's name
    is accepted.
    """
    expires_at_ns: int = 0
    """Wall time at which the latest certificate expires."""
    quota: Quota = Quota()
    """For an admin, it applies only to the stacks that have followed a repository since 0.4.0."""
    images: tuple[str, ...] = ()
    """Patterns such as "shop/*" that limit which images of these stacks the user may push. Empty
    allows all of them.
    """
    ports: str = "1024-65535"
    """The TCP and UDP ports that a deployer may publish unless they are reserved, such as
    "80,443,1024-65535". Empty allows none.
    """
    author: Principal | None = None
    """Who created or last rotated the user, and therefore had their key. Absent if unknown."""

    def can_push(self, image: str) -> bool:
        """Return whether the user's image patterns allow this name. The stack is not checked."""
        return not self.images or any(fnmatchcase(image, pattern) for pattern in self.images)

    def covers(self, stack: str) -> bool:
        """Return whether the user has access to a stack. "" stands for objects outside any stack.

        If `stack` is a pattern, it is covered only if it appears literally in `stacks`.
        """
        if not self.stacks or stack in self.stacks:
            return True
        is_pattern = any(char in stack for char in "*?[")
        return not is_pattern and any(fnmatchcase(stack, pattern) for pattern in self.stacks)


class AuditEntry(Object, frozen=True, kw_only=True):
    """An audit log entry for a mutating or denied call."""

    caller: str
    """The caller's role and name, such as "deployer anna"."""
    call: str
    """The full method name."""
    subject: str = ""
    """Name of the affected object."""
    address: str = ""
    """The caller's address."""
    denial_reason: str = ""
    """Why the call was denied, if it was."""
    count: int = 1
    """Number of identical calls within a few seconds that this entry represents."""


class CreateUserRequest(Struct, frozen=True, kw_only=True):
    """Creates a user and issues a certificate for its public key (PEM).

    For `stacks` and `images`, see `User`. Empty lists are unrestricted.
    """

    request_id: str
    name: str
    role: UserRole
    stacks: tuple[str, ...] = ()
    public_key: bytes
    images: tuple[str, ...] = ()


class RotateUserRequest(Struct, frozen=True, kw_only=True):
    """Issues a certificate for a user's new public key (PEM) and invalidates all earlier ones."""

    request_id: str
    ref: str
    public_key: bytes


class SetQuotaRequest(Struct, frozen=True, kw_only=True):
    """Replaces a user's quota, and changes the ports that a deployer may publish.

    `ports_added` and `ports_removed` are lists such as "80,443,8000-8099".
    """

    request_id: str
    ref: str
    quota: Quota
    ports_added: str = ""
    ports_removed: str = ""


class RenewUserRequest(Struct, frozen=True, kw_only=True):
    """Renews the certificate for the caller's public key (PEM).

    The current certificate remains valid until it expires.
    """

    request_id: str
    public_key: bytes


class UserCertificate(Struct, frozen=True, kw_only=True):
    """A user's new certificate and the trusted roots, all in PEM format."""

    user: User
    cluster_id: str
    starts_at_ns: int
    certificate: bytes
    roots: bytes
    notes: tuple[str, ...] = ()
    """After a rotation, what else was revoked and what an admin should review, as lines of text."""

    def to_issued_identity(self) -> IssuedIdentity:
        """Convert the certificate to an `IssuedIdentity`, for storage in an identity directory."""
        identity = Identity(
            cluster_id=ClusterId(self.cluster_id),
            role=self.user.role.certificate_role,
            name=self.user.id,
        )
        return IssuedIdentity(
            uri=identity.uri,
            starts_at_ns=self.starts_at_ns,
            expires_at_ns=self.user.expires_at_ns,
            certificate=self.certificate,
            roots=self.roots,
        )


class ListUsersRequest(Struct, frozen=True, kw_only=True):
    """Requests all users."""

    allow_stale: bool = False


class ListUsersResponse(Struct, frozen=True, kw_only=True):
    """Users, sorted by name, and the quota usage of each user that has any."""

    users: tuple[User, ...] = ()
    version: int = 0
    usages: tuple[Usage, ...] = ()


class GetPermissionsRequest(Struct, frozen=True, kw_only=True):
    """Requests the caller's permissions on a service or a stack, which does not have to exist."""

    service: str = ""
    stack: str = ""
    allow_stale: bool = False


class Permissions(Struct, frozen=True, kw_only=True):
    """The caller's permissions on a service or a stack."""

    can_read_logs: bool = False
    """Whether the caller may read task logs."""
    denial_reason: str = ""
    """The reason why the caller is denied write access, or "" if changes are allowed."""
    revisions: tuple[int, ...] = ()
    """For a service, the revisions that the caller may roll back to."""
    exec_revisions: tuple[int, ...] = ()
    """For a service, the task revisions in which the caller may run commands."""


class ListAuditEntriesRequest(Struct, frozen=True, kw_only=True):
    """Requests audit log entries."""

    after: int = 0
    """Return only entries after this version."""
    limit: int = 0
    """Return only this many of the most recent entries, or all if 0."""
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListAuditEntriesResponse(Struct, frozen=True, kw_only=True):
    """Audit log entries, oldest first. Pass `version` as `after` in the next request."""

    entries: tuple[AuditEntry, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class AuditReport(Struct, frozen=True, kw_only=True):
    """A batch of audit entries that a follower forwards to the leader."""

    entries: tuple[AuditEntry, ...] = ()


class AuditReportResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges that the entries of an `AuditReport` are stored."""


class CreateLoginLinkRequest(Struct, frozen=True, kw_only=True):
    """Requests a link that logs a browser in to the web UI as the caller."""


class LoginLink(Struct, frozen=True, kw_only=True):
    """A single-use login token that expires after `lifetime_s` seconds."""

    token: str
    lifetime_s: int


class UseLoginLinkRequest(Struct, frozen=True, kw_only=True):
    """Redeems a login link."""

    token: str


class WebLogin(Struct, frozen=True, kw_only=True):
    """The identity that created a login link, with its certificate's serial, key hash and
    expiry.
    """

    uri: str
    serial: str = ""
    key: str = ""
    expires_at_ns: int = 0
