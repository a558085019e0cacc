"""People who use a cluster, and the log of what they and others have done to it."""

from __future__ import annotations

import enum
import re
from fnmatch import fnmatchcase

from skep.domain.base import ClusterId, Struct
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.domain.rows.objects import Object

# The user that a new cluster starts with. Until its first rotation, any certificate with that name
# is accepted, since the certificate is older than the database.
FIRST_ADMIN = "admin"
STACKS_PATTERN = re.compile(r"[A-Za-z0-9_.*?\[\]!-]{1,128}")
"""Patterns of stacks' names, such as "shop-*"."""
IMAGES_PATTERN = re.compile(r"[a-z0-9_.*?\[\]!/-]{1,255}")
"""Patterns of images' names, such as "shop/*"."""


class UserRole(enum.Enum):
    """The role of a user: viewers read, deployers change stacks, admins do everything."""

    VIEWER = "viewer"
    DEPLOYER = "deployer"
    ADMIN = "admin"

    @property
    def certified(self) -> Role:
        """The role that certificates name."""
        return Role(self.value)


class Quota(Struct, frozen=True, kw_only=True):
    """The most that a deployer or viewer may have at a time: wanted `tasks`; `objects`, which are
    services, stacks, networks, volumes, configs and secrets; `data_bytes` of these in the database,
    earlier revisions included; open `streams` at each manager, such as watches, logs and programs
    in tasks; and `log_bytes` on its node for the log of each task."""

    tasks: int = 5_000
    objects: int = 1_000
    data_bytes: int = 64 * 1024**2
    streams: int = 100
    log_bytes: int = 10 * 1024**3


class Usage(Struct, frozen=True, kw_only=True):
    """The part of a quota that a user has used, by the objects that this user changed last."""

    user: str
    tasks: int = 0
    objects: int = 0
    data_bytes: int = 0


class User(Object, frozen=True, kw_only=True):
    """A user, who may be a program. The id is the name. `stacks` are patterns such as "shop-*": a
    deployer changes only stacks with such a name, and a deployer or viewer reads only their tasks'
    output; none: no limits. `serials` are the numbers of the accepted certificates; none: any with
    that name. `expires_ns` is the wall time at which the newest one ends. The `quota` doesn't apply
    to admins. `images` are patterns of names such as "shop/*": of the images of these stacks, the
    user pushes those alone; none: all of them. `ports` are the TCP and UDP ports that a deployer
    may publish unless they are reserved, such as "80,443,1024-65535"; "": none."""

    role: UserRole
    stacks: tuple[str, ...] = ()
    serials: tuple[str, ...] = ()
    expires_ns: int = 0
    quota: Quota = Quota()
    images: tuple[str, ...] = ()
    ports: str = "1024-65535"

    def pushes(self, image: str) -> bool:
        """Whether the user may push an image of this name, if its stack is the user's."""
        return not self.images or any(fnmatchcase(image, pattern) for pattern in self.images)

    def covers(self, stack: str) -> bool:
        """Whether a stack is the user's; "" stands for what is of no stack. All stacks of a pattern
        are the user's if it is one of `stacks` itself."""
        if not self.stacks or stack in self.stacks:
            return True
        is_pattern = any(letter in stack for letter in "*?[")
        return not is_pattern and any(fnmatchcase(stack, pattern) for pattern in self.stacks)


class AuditEntry(Object, frozen=True, kw_only=True):
    """A call that changed something, or was refused for lack of permission. `caller` is such as
    "deployer anna", `call` the method's full name, `subject` the name of the object, `address` the
    caller's. `refusal` is the reason for which it was refused. Identical calls within some seconds
    are one entry with their `count`."""

    caller: str
    call: str
    subject: str = ""
    address: str = ""
    refusal: str = ""
    count: int = 1


class CreateUserRequest(Struct, frozen=True, kw_only=True):
    """Creates a user, and issues a certificate for this public key (PEM). No `stacks`: all of
    them. `images` as with a `User`."""

    request_id: str
    name: str
    role: UserRole
    stacks: tuple[str, ...] = ()
    public_key: bytes
    images: tuple[str, ...] = ()


class RotateUserRequest(Struct, frozen=True, kw_only=True):
    """Issues a certificate for another public key (PEM) of a user. All earlier certificates are
    refused from then on."""

    request_id: str
    ref: str
    public_key: bytes


class SetQuotaRequest(Struct, frozen=True, kw_only=True):
    """Replaces a user's quota. `ports_added` and `ports_removed` change the ports that a deployer
    may publish; they are lists such as "80,443,8000-8099"."""

    request_id: str
    ref: str
    quota: Quota
    ports_added: str = ""
    ports_removed: str = ""


class RenewUserRequest(Struct, frozen=True, kw_only=True):
    """Renews the certificate for the caller's own public key (PEM). The current certificate stays
    valid until it expires."""

    request_id: str
    public_key: bytes


class UserCertificate(Struct, frozen=True, kw_only=True):
    """A user's new certificate, and the roots to trust (all PEM)."""

    user: User
    cluster_id: str
    begins_ns: int
    certificate: bytes
    roots: bytes

    def issued(self) -> IssuedIdentity:
        """The same, as identity folders take it."""
        identity = Identity(
            cluster_id=ClusterId(self.cluster_id),
            role=self.user.role.certified,
            name=self.user.id,
        )
        return IssuedIdentity(
            uri=identity.uri,
            begins_ns=self.begins_ns,
            expires_ns=self.user.expires_ns,
            certificate=self.certificate,
            roots=self.roots,
        )


class ListUsersRequest(Struct, frozen=True, kw_only=True):
    """Requests all users."""

    is_stale: bool = False


class ListUsersResponse(Struct, frozen=True, kw_only=True):
    """Users by name, and the usage of those who have changed anything under a quota."""

    users: tuple[User, ...] = ()
    version: int = 0
    usages: tuple[Usage, ...] = ()


class GetRightsRequest(Struct, frozen=True, kw_only=True):
    """Requests the caller's rights to a service, or to the stack of a name, which needn't exist."""

    service: str = ""
    stack: str = ""
    is_stale: bool = False


class Rights(Struct, frozen=True, kw_only=True):
    """The caller's rights to a service or a stack. `can_read_output` is about the output of its
    tasks. `refusal` is the reason why the caller can't change it; "" if that is allowed. Of a
    service, `revisions` are those whose spec the caller may give it, and `program_revisions` the
    task revisions in whose tasks the caller may run programs."""

    can_read_output: bool = False
    refusal: str = ""
    revisions: tuple[int, ...] = ()
    program_revisions: tuple[int, ...] = ()


class ListAuditRequest(Struct, frozen=True, kw_only=True):
    """Requests the audit log: entries after version `after`, at most the newest `limit` (0:
    all)."""

    after: int = 0
    limit: int = 0
    is_stale: bool = False


class ListAuditResponse(Struct, frozen=True, kw_only=True):
    """Entries, the oldest first. `version` is the value of `after` for the next request."""

    entries: tuple[AuditEntry, ...] = ()
    version: int = 0


class AuditReport(Struct, frozen=True, kw_only=True):
    """Audit entries that a follower has collected for the leader."""

    entries: tuple[AuditEntry, ...] = ()


class AuditReportResponse(Struct, frozen=True, kw_only=True):
    """An acknowledgement: the entries are stored."""


class CreatePageLinkRequest(Struct, frozen=True, kw_only=True):
    """Requests a link by which a browser logs in to the managers' web page as the caller."""


class PageLink(Struct, frozen=True, kw_only=True):
    """The token of a link, which is valid for one login within `life_s` seconds."""

    token: str
    life_s: int


class UsePageLinkRequest(Struct, frozen=True, kw_only=True):
    """Uses up a link."""

    token: str


class PageLogin(Struct, frozen=True, kw_only=True):
    """The user who made the link: the identity (`uri`), and the certificate's number, key digest
    and end."""

    uri: str
    serial: str = ""
    key: str = ""
    expires_ns: int = 0
