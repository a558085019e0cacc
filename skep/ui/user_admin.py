"""The Users page: roles, quotas and credentials."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Mapping

from skep.client import ClientError, Cluster, PermissionDenied
from skep.domain.base import replace
from skep.domain.identity import IssuedIdentity
from skep.domain.options.values import BadValue, size_bytes, size_text
from skep.domain.rows.users import Quota, Usage, User, UserCertificate, UserRole, is_stack_account
from skep.explain.quotas import format_quota, index_usages, list_limits, list_ports
from skep.explain.text import json_file, pluralize, to_seconds
from skep.identity import certificates, credentials_file
from skep.ui.accounts import Account, current_account
from skep.ui.calls import BadRequest, Change, Params, Plan, Read, Result, optional_int, require_str
from skep.ui.forms import Field, list_options
from skep.ui.offers import Offer

# A follower rejects a new certificate until it has replicated the user.
_LINK_ATTEMPTS, _LINK_RETRY_S = 5, 0.5
_SHOWN_ONCE = "the credentials will be shown once, with a link that logs the user in to the web UI"
_ABILITIES = {
    UserRole.VIEWER: "view the cluster, and read the logs of {}",
    UserRole.DEPLOYER: "view the cluster, and change {}",
    UserRole.ADMIN: "change everything, including nodes and users",
}
_LIMIT_LABELS = {
    "tasks": "Tasks",
    "objects": "Services, networks, volumes and other objects",
    "data_bytes": "Size of configs, secrets and specs",
    "streams": "Log streams, watches and terminals per manager",
    "log_bytes": "Log size per task",
    "memory_bytes": "Node memory for configs, secrets and project files",
    "disk_bytes": "Disk space for logs, images and retained copies",
    "checks": "Health checks per second",
    "devices": "GPUs and other devices",
}


async def read_users(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the users with their limits and usage."""
    response = await cluster.users.list()
    usages = index_usages(response)
    admins = [user for user in response.users if user.role is UserRole.ADMIN]
    return {
        "offers": [Offer("Create user", "create-user")],
        "users": [
            _build_user(user, usages, params.get("caller"), admins != [user])
            for user in response.users
        ],
    }


def _build_user(
    user: User, usages: Mapping[str, Usage], caller: object, is_removable: bool
) -> dict[str, object]:
    limits, ref = list_limits(user, usages), {"ref": user.id}
    offers = []
    if limits:
        values = {name: _format_limit(name, row["limit"]) for name, row in limits.items()}
        # Viewers cannot publish ports.
        fixed = {**ref, "ports_add": "", "ports_rm": ""} if user.role is UserRole.VIEWER else ref
        title = f"Change limits of {user.id}"
        offers.append(Offer("Change limits", "limit-user", fixed, title=title, values=values))
    # Users cannot revoke the certificate with which they would receive the new one.
    if user.id != caller and not is_stack_account(user.id):
        title = f"Rotate credentials of {user.id}"
        offers.append(Offer("Rotate credentials", "rotate-user", ref, title=title))
    if is_removable:
        offers.append(Offer("Remove", "remove-user", ref, title=f"Remove {user.id}"))
    measured = {name: row for name, row in limits.items() if row["used"] is not None}
    return {
        "name": user.id,
        "role": user.role.value,
        "stacks": user.stacks,
        "images": user.images,
        "ports": list_ports(user),
        "expires": to_seconds(user.expires_at_ns or None),
        "usage": format_quota(measured) if limits else "",
        "limits": format_quota({name: limits[name] for name in limits if name not in measured}),
        "offers": offers,
    }


def _format_limit(name: str, value: int) -> str:
    return size_text(value) if name.endswith("_bytes") else str(value)


async def create(cluster: Cluster, params: Params) -> Plan:
    """Plan the creation of a user."""
    name = require_str(params, "name").strip()
    try:
        role = UserRole(require_str(params, "role"))
    except ValueError:
        raise BadRequest("invalid role: must be 'viewer', 'deployer' or 'admin'") from None
    if any(user.id == name for user in (await cluster.users.list()).users):
        raise BadRequest(f"user {name!r} already exists; rotate their credentials instead")
    stacks, images = _split(params, "stacks"), _split(params, "images")
    scope = f"the stacks that match {', '.join(stacks)}" if stacks else "all stacks"
    effects = [f"{name} will be able to {_ABILITIES[role].format(scope)}"]
    if images:
        effects.append(f"{name} will be able to push only the images {', '.join(images)}")
    words = ["skep", "user", "create", name, "--role", role.value]
    words += (word for pattern in stacks for word in ("--stack", pattern))
    words += (word for pattern in images for word in ("--image", pattern))
    return Plan(
        effects=(*effects, _SHOWN_ONCE),
        command=shlex.join(words),
        apply=lambda: _issue(
            cluster, lambda key: cluster.users.create(name, role, key, stacks=stacks, images=images)
        ),
    )


def _split(params: Params, name: str) -> tuple[str, ...]:
    return tuple(str(params.get(name) or "").replace(",", " ").split())


async def rotate(cluster: Cluster, params: Params) -> Plan:
    """Plan to replace a user's credentials."""
    user = await _find_user(cluster, params)
    name = user.id
    return Plan(
        effects=(
            f"all certificates of {name} will be revoked, which ends their sessions",
            *_list_token_effects(user),
            _SHOWN_ONCE,
        ),
        command=f"skep user rotate {name}",
        is_dangerous=True,
        apply=lambda: _issue(cluster, lambda key: cluster.users.rotate(name, key)),
    )


async def _issue(cluster: Cluster, sign: Callable[[bytes], Awaitable[UserCertificate]]) -> Result:
    """Have a new key signed, and return the credentials. The key is not stored anywhere."""
    # Nothing may fail after the certificate is issued, or the key would be lost.
    managers, key = (await cluster.info()).managers, certificates.new_key()
    response = await sign(certificates.public_key(key))
    issued = response.to_issued_identity()
    name = issued.identity.name
    filename = name + credentials_file.SUFFIX
    link, note = await _create_link(cluster, issued, key)
    return Result(
        notes=(
            note,
            f"the file contains the credentials of {name}; transfer it securely, then run on "
            f"their machine: skep context import {filename}",
            *response.notes,
        ),
        link=link,
        text=json_file(credentials_file.from_issued(managers, issued, key)).decode(),
        filename=filename,
        acknowledgment="I have saved the credentials",
    )


async def _create_link(cluster: Cluster, issued: IssuedIdentity, key: bytes) -> tuple[str, str]:
    """Return a login link for new credentials, or "" if that fails, and a note about it."""
    account, problem = current_account.get(Account()), "this server cannot create links"
    for _ in range(_LINK_ATTEMPTS):
        try:
            if (link := await account.create_login_link(issued, key)) is None:
                break
            return link.url, (
                f"the link logs {issued.identity.name} in to the web UI; it works once, within "
                f"{pluralize(link.lifetime_s // 60, 'minute')}"
            )
        except (ClientError, OSError) as error:
            problem = str(error)
            if not isinstance(error, PermissionDenied):
                break
        await cluster.clock.sleep(_LINK_RETRY_S)
    return "", f"warning: no login link was created: {problem}; the user can run 'skep ui --link'"


async def limit(cluster: Cluster, params: Params) -> Plan:
    """Plan a change to a user's quota and allowed ports. Empty fields keep their values."""
    user = await _find_user(cluster, params)
    changes, effects, words = {}, [], ["skep", "user", "limit", user.id]
    for name in Quota.__struct_fields__:
        old, new = getattr(user.quota, name), _parse_limit(params, name)
        if new is not None and new != old:
            changes[name], flag = new, name.removesuffix("_bytes")
            before, after = _format_limit(name, old), _format_limit(name, new)
            effects.append(f"the {flag} limit of {user.id} will change from {before} to {after}")
            words += (f"--{flag}", after)
    added, removed = ",".join(_split(params, "ports_add")), ",".join(_split(params, "ports_rm"))
    if added:
        effects.append(f"{user.id} will be allowed to publish ports {added}")
        words += ("--ports-add", added)
    if removed:
        effects.append(f"{user.id} will no longer be allowed to publish ports {removed}")
        words += ("--ports-rm", removed)
    if not effects:
        raise BadRequest("no changes to apply")
    return Plan(
        effects=(*effects, "existing services will keep running, even if they exceed a limit"),
        command=shlex.join(words),
        apply=lambda: cluster.users.set_quota(
            user.id, replace(user.quota, **changes), ports_added=added, ports_removed=removed
        ),
    )


def _parse_limit(params: Params, name: str) -> int | None:
    if name.endswith("_bytes") and params.get(name):
        try:
            return size_bytes(str(params[name]).strip())
        except BadValue as error:
            raise BadRequest(f"{name.removesuffix('_bytes')}: {error}") from None
    value = optional_int(params, name)
    if value is not None and not 0 <= value < 2**31:
        raise BadRequest(f"invalid '{name}': must be between 0 and {2**31 - 1}")
    return value


async def remove(cluster: Cluster, params: Params) -> Plan:
    """Plan the removal of a user."""
    user = await _find_user(cluster, params)
    name = user.id

    async def apply() -> Result:
        return Result(notes=(await cluster.users.remove(name)).notes)

    return Plan(
        effects=(
            f"{name} will lose access immediately, which ends their sessions",
            *_list_token_effects(user),
            "their services will keep running",
        ),
        command=f"skep user rm {name}",
        is_dangerous=True,
        apply=apply,
    )


def _list_token_effects(user: User) -> list[str]:
    return ["both join tokens will be replaced"] if user.role is UserRole.ADMIN else []


async def _find_user(cluster: Cluster, params: Params) -> User:
    name = require_str(params, "ref")
    for user in (await cluster.users.list()).users:
        if user.id == name:
            return user
    raise BadRequest(f"user {name[:80]!r} not found")


_CREATE_FIELDS = (
    Field(name="name", label="Name", is_required=True),
    Field(
        name="role",
        label="Role",
        kind="select",
        options=list_options(UserRole),
        help="Viewers have read-only access, deployers can change stacks, and admins have full "
        "access.",
    ),
    Field(
        name="stacks",
        label="Stacks",
        help="Names or patterns, such as: blog, shop-*. Leave empty for all stacks.",
        shown_if=("role", ("viewer", "deployer")),
    ),
    Field(
        name="images",
        label="Images",
        help="The images that the user can push, such as shop/*. Leave empty for all of them.",
        shown_if=("role", ("deployer",)),
    ),
)
_LIMIT_FIELDS = (
    *(
        Field(name=name, label=_LIMIT_LABELS[name], kind="text" if "_bytes" in name else "number")
        for name in Quota.__struct_fields__
    ),
    Field(name="ports_add", label="Allow publishing ports", placeholder="80,443"),
    Field(name="ports_rm", label="Disallow publishing ports", placeholder="9000-9999"),
)

READS = (Read("users", "Users/ListUsers", read_users),)
CHANGES = (
    Change("create-user", "Users/CreateUser", create, _CREATE_FIELDS, UserRole.ADMIN),
    Change("limit-user", "Users/SetQuota", limit, _LIMIT_FIELDS, UserRole.ADMIN),
    Change("rotate-user", "Users/RotateUser", rotate, role=UserRole.ADMIN),
    Change("remove-user", "Users/RemoveUser", remove, role=UserRole.ADMIN),
)
