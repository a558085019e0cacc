"""`skep user ...` and `skep audit`."""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from skep import ssh
from skep.cli.cluster import session
from skep.cli.context import expiry, userfile
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.user import (
    AuditOptions,
    UserCreateOptions,
    UserLimitOptions,
    UserListOptions,
    UserRemoveOptions,
    UserRenewOptions,
    UserRotateOptions,
)
from skep.cli.terminal import output
from skep.cli.views import table
from skep.cli.views.table import show
from skep.client import Cluster
from skep.client.cluster import get_caller
from skep.domain.base import SECOND_NS, replace
from skep.domain.identity import IssuedIdentity
from skep.domain.rows.users import AuditEntry, Quota, User, UserRole
from skep.explain.quotas import format_quota, index_usages, list_limits, list_ports
from skep.explain.releases import format_author
from skep.explain.text import age, ago, format_time, printable, to_seconds
from skep.identity import certificates, credentials_file
from skep.identity.adapters.credentials import write_identity
from skep.listing.fields import Field, Fields, listing, rows


def create(options: UserCreateOptions) -> None:
    """Create a user and write their credentials file."""
    path = _output_path(options)
    userfile.check_can_create(path)
    key = certificates.new_key()

    async def script(cluster: Cluster) -> None:
        response = await cluster.users.create(
            options.name,
            UserRole(options.role),
            certificates.public_key(key),
            stacks=tuple(options.stacks),
            images=tuple(options.images),
        )
        await _write(cluster, path, response.to_issued_identity(), key)

    session.run(options, script)


def rotate(options: UserRotateOptions) -> None:
    """Write a new credentials file for a user, and revoke their earlier certificates.

    An existing file for the same user is overwritten, because it is no longer valid.
    """
    path = _output_path(options)
    key = certificates.new_key()

    async def script(cluster: Cluster) -> None:
        is_same_user = await _is_file_for_user(cluster, path, options.name)
        if not is_same_user:
            userfile.check_can_create(path)
        response = await cluster.users.rotate(options.name, certificates.public_key(key))
        if is_same_user:
            path.unlink()
        await _write(cluster, path, response.to_issued_identity(), key)
        for line in response.notes:
            output.note(line)

    session.run(options, script)


@session.on_cluster
async def renew(cluster: Cluster, options: UserRenewOptions) -> None:
    """Renew the current user's certificate."""
    user = await renew_current_user(cluster, options)
    if user is None:
        raise Failure("not authenticated as a user; see 'skep context show'", Exit.USAGE)
    print(f"{user.id}: valid until {_day(user.expires_at_ns / SECOND_NS)}")


def current_user_name(options: ClusterOptions) -> str:
    """Return the name of the current user, or "" if the identity is not a user's."""
    credentials = expiry.read(session.access(options).identity)
    return "" if credentials is None else credentials.identity.name


async def renew_current_user(cluster: Cluster, options: ClusterOptions) -> User | None:
    """Renew the current certificate if it belongs to a user, and return that user."""
    identity_dir = session.access(options).identity
    if expiry.read(identity_dir) is None:
        return None
    key = (Path(identity_dir) / "key.pem").read_bytes()
    response = await cluster.users.renew(certificates.public_key(key))
    write_identity(Path(identity_dir), response.to_issued_identity())
    return response.user


def _expiry(at_s: float | None) -> str:
    if at_s is None:
        return "-"
    remaining_s = at_s - time.time()
    return f"{_day(at_s)} (in {age(remaining_s)})" if remaining_s > 0 else f"expired {ago(at_s)}"


# `expires` is null if the expiration time is unknown.
_FIELDS: Fields[User] = (
    Field("name", "NAME", lambda user: user.id),
    Field("role", "ROLE", lambda user: user.role.value),
    Field("stacks", "STACKS", lambda user: list(user.stacks), lambda x: ", ".join(x) or "all"),
    Field("created", "CREATED", lambda user: to_seconds(user.created_at_ns), ago),
    Field("expires", "EXPIRES", lambda user: to_seconds(user.expires_at_ns or None), _expiry),
)
_PORTS_FIELD: Field[User] = Field("ports", "PORTS", list_ports, lambda x: ",".join(x) or "-")


@session.on_cluster
async def ls(cluster: Cluster, options: UserListOptions) -> None:
    """List users."""
    response = await cluster.users.list(allow_stale=options.stale)
    usages = index_usages(response)
    quota: Field[User] = Field(
        "quota", "QUOTA", lambda user: list_limits(user, usages), format_quota
    )
    show(response.users, (*_FIELDS, _PORTS_FIELD, quota), options, key="name")


@session.on_cluster
async def limit(cluster: Cluster, options: UserLimitOptions) -> None:
    """Update a user's quota and allowed ports."""
    response = await cluster.users.list()
    # The manager rejects unknown user names.
    quota = next((user.quota for user in response.users if user.id == options.name), Quota())
    requested = {name: getattr(options, name) for name in Quota.__struct_fields__}
    changes = {name: value for name, value in requested.items() if value is not None}
    added, removed = options.ports_add or "", options.ports_rm or ""
    if not (changes or added or removed):
        raise Failure("nothing to update; specify a limit, such as --tasks 100", Exit.USAGE)
    changed = await cluster.users.set_quota(
        options.name, replace(quota, **changes), ports_added=added, ports_removed=removed
    )
    print(f"{changed.id}: {format_quota(list_limits(changed, index_usages(response)))}")
    if added or removed:
        print(f"{changed.id}: may publish ports {changed.ports or 'none'}")


@session.on_cluster
async def rm(cluster: Cluster, options: UserRemoveOptions) -> None:
    """Remove users."""
    for name in options.names:
        response = await cluster.users.remove(name)
        print(response.name, flush=True)
        for line in response.notes:
            output.note(line)


def _output_path(options: UserCreateOptions | UserRotateOptions) -> Path:
    # Strip any directory components, even though managers also reject names with slashes.
    return Path(options.file or f"{Path(options.name).name}{credentials_file.SUFFIX}")


async def _is_file_for_user(cluster: Cluster, path: Path, name: str) -> bool:
    """Return whether `path` is a credentials file for the same user and cluster."""
    try:
        identity = userfile.read(path).identity
    except (Failure, OSError):
        return False
    return identity.name == name and identity.cluster_id == (await cluster.info()).cluster.id


async def _write(cluster: Cluster, path: Path, issued: IssuedIdentity, key: bytes) -> None:
    # The file gets the direct addresses, because an SSH login belongs to the current user.
    managers = (await cluster.info()).managers
    userfile.write(path, credentials_file.from_issued(managers, issued, key))
    print(path)
    output.note(
        f"this file contains the credentials of {issued.identity.name}; transfer it securely, "
        f"then run on the target machine: skep context import {path.name}"
    )
    if tunnels := [*map(ssh.parse_address, filter(ssh.is_address, get_caller(cluster).addresses))]:
        addresses = ",".join(
            ssh.format_address(destination._replace(user="USER", key=None), control_address)
            for destination, control_address in tunnels
        )
        output.note(f"to connect over SSH, add: --managers-address {shlex.quote(addresses)}")


def _day(at_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(at_s))


POLL_INTERVAL_S = 1.0


def _call(entry: AuditEntry) -> str:
    return entry.call.rpartition("/")[2]


# `denial_reason` is empty for a successful call. `count` is the number of identical calls within
# a few seconds.
_ENTRY_FIELDS: Fields[AuditEntry] = (
    Field(
        "time",
        "TIME",
        lambda entry: to_seconds(entry.created_at_ns),
        lambda at: format_time(round(at * SECOND_NS)),
    ),
    Field("caller", "CALLER", lambda entry: entry.caller, format_author),
    Field(
        "", "CALL", lambda entry: _call(entry) + (f" (x{entry.count})" if entry.count > 1 else "")
    ),
    Field("subject", "SUBJECT", lambda entry: entry.subject),
    Field("address", "FROM", lambda entry: entry.address),
    Field(
        "denial_reason",
        "RESULT",
        lambda entry: entry.denial_reason,
        lambda x: f"refused: {x}" if x else "done",
    ),
    Field("call", "", _call),
    Field("count", "", lambda entry: entry.count),
)


def audit(options: AuditOptions) -> None:
    """Print the audit log."""

    async def script(cluster: Cluster) -> None:
        response = await cluster.users.audit(allow_stale=options.stale)
        # --tail applies after filtering.
        entries = _matching(response.entries, options)
        if options.tail is not None:
            entries = entries[max(0, len(entries) - options.tail) :]
        if not options.follow:
            table.show(entries, _ENTRY_FIELDS, options, key="call")
            return
        _print(entries, options)
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            response = await cluster.users.audit(after=response.version)
            _print(_matching(response.entries, options), options)

    try:
        session.run(options, script)
    except KeyboardInterrupt:
        if not options.follow:
            raise
        if sys.stdout.isatty():
            output.note("")


def _print(entries: Iterable[AuditEntry], options: AuditOptions) -> None:
    """Print one line per audit entry. Columns are not aligned, because later entries may be
    wider.
    """
    for entry in entries:
        if options.format == "table":
            cells = (field.text(field.value(entry)) for field in _ENTRY_FIELDS if field.title)
            print(printable("  ".join(cells)), flush=True)
        elif "{{" in options.format:
            table.write_text(listing([entry], _ENTRY_FIELDS), options)
            sys.stdout.flush()
        else:
            (row,) = rows([entry], _ENTRY_FIELDS)
            print(msgspec.json.encode(row).decode(), flush=True)


def _matching(entries: Iterable[AuditEntry], options: AuditOptions) -> list[AuditEntry]:
    def matches(entry: AuditEntry) -> bool:
        values = {
            "user": entry.caller.partition(" ")[2],
            "call": _call(entry),
            "subject": entry.subject,
            "refused": str(bool(entry.denial_reason)).lower(),
        }
        return all(values[key] in accepted for key, accepted in options.filter.items())

    return list(filter(matches, entries))
