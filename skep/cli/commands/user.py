"""`skep user ...`, and `skep audit`, which lists what users have done."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from skep.cli.cluster import session
from skep.cli.context import expiry, userfile
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.people import (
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
from skep.domain.base import SECOND_NS, get_wire_fields, replace
from skep.domain.identity import IssuedIdentity
from skep.domain.options.values import size_text
from skep.domain.ports import parse_numbers
from skep.domain.rows.people import AuditEntry, ListUsersResponse, Quota, Usage, User, UserRole
from skep.explain.text import age, ago, clock, printable, seconds
from skep.identity import certificates
from skep.identity.adapters.credentials import write_identity
from skep.listing.fields import Field, Fields, listing, rows


def create(options: UserCreateOptions) -> None:
    """Create a user, and write the file that gives access."""
    path = _name_file(options)
    userfile.check_free(path)
    key = certificates.new_key()

    async def script(cluster: Cluster) -> None:
        made = await cluster.people.create(
            options.name,
            UserRole(options.role),
            certificates.public_key(key),
            stacks=tuple(options.stacks),
            images=tuple(options.images),
        )
        _write((await cluster.info()).managers, path, made.issued(), key)

    session.run(options, script)


def rotate(options: UserRotateOptions) -> None:
    """Write a new file for a user, and revoke earlier certificates. It replaces an earlier file of
    the same user, which gives no access any more."""
    path = _name_file(options)
    key = certificates.new_key()

    async def script(cluster: Cluster) -> None:
        is_earlier = await _is_earlier(cluster, path, options.name)
        if not is_earlier:
            userfile.check_free(path)
        made = await cluster.people.rotate(options.name, certificates.public_key(key))
        if is_earlier:
            path.unlink()
        _write((await cluster.info()).managers, path, made.issued(), key)

    session.run(options, script)


@session.on_cluster
async def renew(cluster: Cluster, options: UserRenewOptions) -> None:
    """Renew your own certificate."""
    made = await renew_own(cluster, options)
    if made is None:
        raise Failure("no user's identity is in use here; see 'skep context show'", Exit.USAGE)
    print(f"{made.id}: valid until {_day(made.expires_ns / SECOND_NS)}")


def own_name(options: ClusterOptions) -> str:
    """The name of the user who runs the command; "" for none."""
    found = expiry.read(session.access(options).identity)
    return "" if found is None else found.identity.name


async def renew_own(cluster: Cluster, options: ClusterOptions) -> User | None:
    """Renew the certificate in use, if it is a user's."""
    folder = session.access(options).identity
    if expiry.read(folder) is None:
        return None
    key = (Path(folder) / "key.pem").read_bytes()
    made = await cluster.people.renew(certificates.public_key(key))
    write_identity(Path(folder), made.issued())
    return made.user


def _expiry(at_s: float | None) -> str:
    if at_s is None:
        return "-"
    left_s = at_s - time.time()
    return f"{_day(at_s)} (in {age(left_s)})" if left_s > 0 else f"expired {ago(at_s)}"


def _quota(user: User, usages: Mapping[str, Usage]) -> dict[str, Any]:
    """A user's quota and its use, by name; empty for admins."""
    if user.role is UserRole.ADMIN:
        return {}
    has = usages.get(user.id, Usage(user=user.id))
    return {
        name: {"limit": getattr(user.quota, attribute), "used": getattr(has, attribute, None)}
        for attribute, name in get_wire_fields(user.quota)
    }


def _by_user(found: ListUsersResponse) -> dict[str, Usage]:
    return {each.user: each for each in found.usages}


def _quota_text(quota: dict[str, Any]) -> str:
    """Such as "12/5000 tasks, 3/1000 objects, 1.2M/64M data, 100 streams, 10G log"."""
    shown = []
    for name, values in quota.items():
        is_size = name.endswith("_bytes")
        numbers = [values["used"], values["limit"]]
        texts = [_size(each) if is_size else str(each) for each in numbers if each is not None]
        shown.append(f"{'/'.join(texts)} {name.removesuffix('_bytes')}")
    return ", ".join(shown) or "-"


def _size(size: int) -> str:
    """A size, rounded to KiB where it is larger."""
    return size_text(size if size < 1024 else size // 1024 * 1024)


def _list_ports(user: User) -> list[str]:
    """The ranges of ports that a user may publish unless they are reserved."""
    if user.role is UserRole.ADMIN:
        return ["1-65535"]
    return user.ports.split(",") if user.role is UserRole.DEPLOYER and user.ports else []


# `expires` is null where the end isn't known.
_FIELDS: Fields[User] = (
    Field("name", "NAME", lambda user: user.id),
    Field("role", "ROLE", lambda user: user.role.value),
    Field("stacks", "STACKS", lambda user: list(user.stacks), lambda x: ", ".join(x) or "all"),
    Field("created", "CREATED", lambda user: seconds(user.created_ns), ago),
    Field("expires", "EXPIRES", lambda user: seconds(user.expires_ns or None), _expiry),
)
_PORTS_FIELD: Field[User] = Field("ports", "PORTS", _list_ports, lambda x: ",".join(x) or "-")


@session.on_cluster
async def ls(cluster: Cluster, options: UserListOptions) -> None:
    """List users."""
    found = await cluster.people.list(is_stale=options.stale)
    usages = _by_user(found)
    quota: Field[User] = Field("quota", "QUOTA", lambda user: _quota(user, usages), _quota_text)
    show(found.users, (*_FIELDS, _PORTS_FIELD, quota), options, key="name")


@session.on_cluster
async def limit(cluster: Cluster, options: UserLimitOptions) -> None:
    """Change a user's quota and allowed ports."""
    found = await cluster.people.list()
    # Managers refuse a name that doesn't exist.
    quota = next((each.quota for each in found.users if each.id == options.name), Quota())
    given = {name: getattr(options, name) for name in Quota.__struct_fields__}
    changes = {name: value for name, value in given.items() if value is not None}
    added, removed = options.ports_add or "", options.ports_rm or ""
    if not (changes or added or removed):
        raise Failure("nothing to change; add an option such as --tasks 100", Exit.USAGE)
    changed = await cluster.people.set_quota(
        options.name, replace(quota, **changes), ports_added=added, ports_removed=removed
    )
    allowed = parse_numbers(changed.ports)
    if parse_numbers(added) - allowed or parse_numbers(removed) & allowed:
        raise Failure(
            "the ports were not changed, because the leader runs an older release; "
            "finish the upgrade first",
            Exit.ERROR,
        )
    print(f"{changed.id}: {_quota_text(_quota(changed, _by_user(found)))}")
    if added or removed:
        print(f"{changed.id}: may publish ports {changed.ports or 'none'}")


@session.on_cluster
async def rm(cluster: Cluster, options: UserRemoveOptions) -> None:
    """Remove users."""
    for name in options.names:
        print((await cluster.people.remove(name)).name, flush=True)


def _name_file(options: UserCreateOptions | UserRotateOptions) -> Path:
    # Managers refuse names with slashes; the file must not go elsewhere either.
    return Path(options.file or f"{Path(options.name).name}{userfile.SUFFIX}")


async def _is_earlier(cluster: Cluster, path: Path, name: str) -> bool:
    """Whether this is a file of the same user in the same cluster."""
    try:
        of = userfile.read(path).identity
    except (Failure, OSError):
        return False
    return of.name == name and of.cluster_id == (await cluster.info()).cluster.id


def _write(managers: tuple[str, ...], path: Path, issued: IssuedIdentity, key: bytes) -> None:
    userfile.write(path, userfile.of_issued(managers, issued, key))
    print(path)
    output.note(
        f"this file gives the access of {issued.identity.name}; transfer it safely, and run there: "
        f"skep context import {path.name}"
    )


def _day(at_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(at_s))


LOOK_PERIOD_S = 1.0


def _call(entry: AuditEntry) -> str:
    return entry.call.rpartition("/")[2]


# `refusal` is empty for a call that succeeded; `count` says how many equal ones there were within
# some seconds.
_ENTRY_FIELDS: Fields[AuditEntry] = (
    Field(
        "time", "TIME", lambda of: seconds(of.created_ns), lambda at: clock(round(at * SECOND_NS))
    ),
    Field("caller", "CALLER", lambda of: of.caller),
    Field("", "CALL", lambda of: _call(of) + (f" (x{of.count})" if of.count > 1 else "")),
    Field("subject", "SUBJECT", lambda of: of.subject),
    Field("address", "FROM", lambda of: of.address),
    Field("refusal", "RESULT", lambda of: of.refusal, lambda x: f"refused: {x}" if x else "done"),
    Field("call", "", _call),
    Field("count", "", lambda of: of.count),
)


def audit(options: AuditOptions) -> None:
    """Print the log of calls."""

    async def script(cluster: Cluster) -> None:
        found = await cluster.people.audit(is_stale=options.stale)
        # --tail counts what the filter leaves.
        shown = _matching(found.entries, options)
        if options.tail is not None:
            shown = shown[max(0, len(shown) - options.tail) :]
        if not options.follow:
            table.show(shown, _ENTRY_FIELDS, options, key="call")
            return
        _print(shown, options)
        while True:
            await asyncio.sleep(LOOK_PERIOD_S)
            found = await cluster.people.audit(after=found.version)
            _print(_matching(found.entries, options), options)

    try:
        session.run(options, script)
    except KeyboardInterrupt:
        if not options.follow:
            raise
        if sys.stdout.isatty():
            output.note("")


def _print(shown: Iterable[AuditEntry], options: AuditOptions) -> None:
    """Print a line for each call, without a table's widths, which later calls could exceed."""
    for each in shown:
        if options.format == "table":
            cells = (field.text(field.value(each)) for field in _ENTRY_FIELDS if field.title)
            print(printable("  ".join(cells)), flush=True)
        elif "{{" in options.format:
            table.write_text(listing([each], _ENTRY_FIELDS), options)
            sys.stdout.flush()
        else:
            (row,) = rows([each], _ENTRY_FIELDS)
            print(msgspec.json.encode(row).decode(), flush=True)


def _matching(entries: Iterable[AuditEntry], options: AuditOptions) -> list[AuditEntry]:
    def matches(of: AuditEntry) -> bool:
        values = {
            "user": of.caller.partition(" ")[2],
            "call": _call(of),
            "subject": of.subject,
            "refused": str(bool(of.refusal)).lower(),
        }
        return all(values[key] in wanted for key, wanted in options.filter.items())

    return list(filter(matches, entries))
