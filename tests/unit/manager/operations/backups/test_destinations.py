"""Tests for the validation of backup destinations and the selection of storing nodes."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.checks.destinations import check_endpoint, parse_url
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.destinations import SetBackupDestinationRequest
from skep.domain.rows.backups import (
    SETTINGS_ID,
    Backup,
    BackupCredentials,
    BackupDestination,
    BackupEndpoint,
    BackupKind,
    BackupSeries,
    BackupSettings,
    RepositoryLocation,
)
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Object
from skep.domain.spec.backups import BackupPolicy, BackupSpec
from skep.errors import CallError, Rejected
from skep.manager.operations.backups.core import destinations
from skep.manager.operations.backups.core.catalog import list_health
from skep.manager.operations.backups.core.destinations import choose_store, why_unavailable
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service, service_spec
from tests.unit.manager.operations.backups.peers import N1, N2, N3, peer

MANAGER, WORKER, NEW = (BackupCredentials(user=name, secret=f"canary-{name}") for name in "mwn")
ENDPOINT = BackupEndpoint(url="s3:https://host/bucket")
OFFSITE = BackupDestination(
    id="offsite", endpoint=ENDPOINT, manager_credentials=MANAGER, worker_credentials=WORKER
)
SFTP = BackupEndpoint(url="sftp://host//srv", host_key=f"ssh-ed25519 {'A' * 68}")
POLICY = BackupPolicy(destination="offsite")
LOCATION = RepositoryLocation(destination="offsite", path="volumes/shop/db")


def build(existing: BackupDestination = OFFSITE, **fields: Any) -> BackupDestination:
    request = replace(SetBackupDestinationRequest(request_id="r", name="offsite"), **fields)
    return destinations.build_destination(MemoryStore(existing).tables, request)


@pytest.mark.parametrize("name", ["ab", "a" * 64, "_abc", "abc-", "a..b", "a.-b", "192.0.2.1"])
def test_invalid_bucket_names_are_rejected(name: str) -> None:
    check_endpoint(BackupEndpoint(url=f"s3:https://host/My_bucket.1/{name}"))
    with pytest.raises(Rejected, match="bucket name"):
        check_endpoint(BackupEndpoint(url=f"s3:https://host/{name}/prefix"))


def test_urls_are_normalized() -> None:
    assert parse_url("s3:host/bucket/a/") == ("s3:https://host/bucket/a", "")
    assert parse_url("sftp:me@host:/srv") == ("sftp://host//srv", "me")
    assert parse_url("sftp://me@[::1]:23/relative") == ("sftp://[::1]:23/relative", "me")


@pytest.mark.parametrize(
    "url",
    [
        *("/srv", "local:/srv", "rclone:remote:path", "rest:http://host/a", "s3:https://host"),
        *("s3:https://key:canary@host/b", "s3:https://host/b/../c", "s3:https://host/b?x"),
        *("s3:https://host:99999/b", "s3:https://host/b\n", "sftp://-v//srv", "sftp://-v@host//a"),
        *("sftp://host//a b", "sftp://me:canary@host//a", "sftp://host/-r"),
    ],
)
def test_other_urls_are_rejected_without_being_repeated(url: str) -> None:
    with pytest.raises(Rejected, match="url: must be"):
        parse_url(url)
    with pytest.raises(Rejected, match="url: must be") as error:
        build(name="new", endpoint=BackupEndpoint(url=url))
    assert "canary" not in str(error.value)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "nodes", "endpoint": SFTP}, "already exists"),
        ({"name": "new", "endpoint": BackupEndpoint(url=f"{ENDPOINT.url}/a")}, "overlaps"),
        ({"name": "new", "endpoint": replace(SFTP, host_key=f"{SFTP.host_key}\n*")}, "host_key"),
        ({"name": "new", "endpoint": SFTP, "manager_credentials": replace(NEW, user="-v")}, "user"),
        ({"update": True, "endpoint": SFTP}, "cannot be changed"),
        ({"update": True, "worker_credentials": MANAGER}, "--shared-credentials"),
        ({"update": True, "limit_bytes": 1 << 30}, "only to 'nodes'"),
        ({"update": True, "name": "nodes", "limit_bytes": -1}, "at least 1 MiB"),
        ({"update": True, "name": "nodes", "endpoint": SFTP}, "no server"),
    ],
)
def test_invalid_requests_are_rejected(fields: dict[str, Any], message: str) -> None:
    with pytest.raises((Rejected, CallError), match=message):
        build(**fields)


def test_workers_get_new_manager_credentials_only_on_request() -> None:
    assert build(update=True, manager_credentials=NEW).worker_credentials == WORKER
    shared = replace(OFFSITE, worker_credentials=MANAGER)
    with pytest.raises(Rejected, match="--shared-credentials"):
        build(shared, update=True, manager_credentials=NEW)
    row = build(shared, update=True, manager_credentials=NEW, shared_credentials=True)
    assert row.worker_credentials == NEW


def test_destination_can_be_restricted_to_stacks() -> None:
    row = replace(OFFSITE, stacks=("shop-*",))
    view = MemoryStore(row).tables
    assert destinations.get_destination(view, "offsite", "shop-eu").id == "offsite"
    for stack in ("bank", ""):
        with pytest.raises(CallError, match="restricted"):
            destinations.get_destination(view, "offsite", stack)
    assert build(row, update=True).stacks == row.stacks
    assert build(row, update=True, stacks=("*",)).stacks == ()


@pytest.mark.parametrize(
    "user",
    [
        BackupSettings(id=SETTINGS_ID, policy=POLICY),
        service(spec=service_spec(backup=BackupSpec(policy=POLICY))),
        Backup(
            id="b",
            series_id="s",
            kind=BackupKind.FILES,
            repository=LOCATION,
            snapshot_id="0",
            taken_at_ns=1,
        ),
    ],
)
def test_destination_in_use_cannot_be_removed(user: Object) -> None:
    store, request = MemoryStore(OFFSITE, user), RemoveRequest(request_id="r", ref="offsite")
    with pytest.raises(CallError, match="cannot remove"):
        store.transact(lambda tx: destinations.remove_backup_destination(tx, request))
    store.transact(lambda tx: tx.remove(type(user), user.id))
    store.transact(lambda tx: destinations.remove_backup_destination(tx, request))
    assert [row.id for row in destinations.list_destinations(store.tables)] == ["nodes"]


def test_store_is_stable_and_never_the_volumes_node() -> None:
    series = BackupSeries(id="s", repository=replace(LOCATION, node_id=N2))
    view = MemoryStore(peer(N1), peer(N2), peer(N3), series).tables
    assert choose_store(view, N1) == N3
    assert choose_store(view, N1, N2) == N2
    assert choose_store(view, N2, N2) == N1


@pytest.mark.parametrize(
    ("others", "reason", "is_readable"),
    [
        ((), "only one node", False),
        ((peer(N2, state=NodeState.DOWN),), "n2 is down", False),
        ((peer(N2, availability=Availability.DRAIN),), "n2 is drained", True),
        ((node(N2),), "n2 does not accept", False),
    ],
)
def test_unusable_store(others: tuple[Node, ...], reason: str, is_readable: bool) -> None:
    view = MemoryStore(peer(N1), *others).tables
    with pytest.raises(CallError, match=reason):
        choose_store(view, N1, N2)
    assert (why_unavailable(view, replace(LOCATION, node_id=N2)) == "") is is_readable


def test_backup_on_a_down_node_is_not_the_latest_good_backup() -> None:
    backups = (
        Backup(
            id=node_id,
            series_id="s",
            kind=BackupKind.FILES,
            repository=replace(LOCATION, node_id=node_id),
            snapshot_id="0",
            taken_at_ns=at_ns,
        )
        for node_id, at_ns in ((N1, 1), (N2, 2))
    )
    store = MemoryStore(peer(N1), peer(N2, state=NodeState.DOWN), BackupSeries(id="s"), *backups)
    [health] = list_health(store.tables, 3)
    assert (health.last_good_at_ns, health.is_unavailable) == (1, True)
    assert health.reason == "the latest backup is stored on node n2, which is down"
