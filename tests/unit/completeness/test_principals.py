"""Everything that the leader makes a node do has a principal, which only managers can choose."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from skep.api import codec, descriptors
from skep.api.methods import METHODS
from skep.domain.base import Struct, replace
from skep.domain.messages import session
from skep.domain.messages.execution import ExecStreamRequest, TaskAction
from skep.domain.messages.session import LeaderMessage
from skep.domain.principal import CLUSTER_PRINCIPAL, UNKNOWN_PRINCIPAL, Principal
from skep.domain.rows.objects import Revision
from skep.domain.rows.pool import StorageDirective
from skep.domain.rows.positions import StatePosition
from skep.errors import Rejected
from skep.manager.database.store.core.authors import principal_of
from skep.worker.requests.exec import find_entered_task
from tests.support.domain import minimal_instance

ROOT = Path(__file__).parents[3]

CONTAINERS = (LeaderMessage, session.AssignmentSet, session.NodeDirective)
"""Messages that only bundle other messages, each of which is classified."""

NOT_WORK: dict[type, str] = {
    session.RegisterResponse: "part of the session protocol",
    session.Heartbeat: "part of the session protocol",
    session.StatusesStored: "part of the session protocol",
    session.ManagerAddresses: "part of the session protocol",
    StatePosition: "part of the session protocol",
    session.Drained: "continues the stop of an assignment",
    session.LogsCanceled: "ends a log request",
    session.LogDirective: "the limits of retained logs, and the removal of their owners",
    session.FileDependency: "data that is used only by assignments",
    session.RegistryCredentials: "data that is used only by assignments",
    StorageDirective: "the cluster's shared storage, which only admins configure",
    session.AssignedImage: "a copy of a service's image, which the leader decides and never runs",
    session.RetainedImage: "the replication of the built-in registry, which the leader decides",
}
SCALARS = {
    "AssignmentSet": "kind sequence removed is_partial files_removed has_credentials",
    "NodeDirective": "role authority_serial project_volumes",
    "LeaderMessage": "",
}
"""The fields of containers that cannot have a principal, and define no work for a user."""

CLUSTER_WORK = {
    "manager/database/store/core/authors.py": "derives all other principals",
    "manager/orchestration/services/principals.py": "restricts the principal of a preview",
    "manager/cluster/livemetrics/core/readings.py": "polls counters",
    "manager/operations/backups/cluster.py": "backs up the built-in registry",
    "manager/operations/backups/jobs.py": "maintains repositories",
    "manager/operations/restores/reaper.py": "lists and expires retained copies",
}
"""The modules that may choose a principal, rather than derive it from an author."""


def list_structs(kind: type[Struct]) -> Iterator[type[Struct]]:
    return (
        field.value_type
        for field in descriptors.fields(kind)
        if issubclass(field.value_type, Struct)
    )


def list_reachable(*kinds: type[Struct]) -> set[type[Struct]]:
    found, pending = set[type[Struct]](), list(kinds)
    while pending:
        if (kind := pending.pop()) not in found:
            found.add(kind)
            pending += list_structs(kind)
    return found


def list_work(container: type[Struct]) -> Iterator[type[Struct]]:
    for kind in list_structs(container):
        if kind in CONTAINERS:
            yield from list_work(kind)
        elif kind not in NOT_WORK:
            yield kind


def has_principal(kind: type[Struct]) -> bool:
    fields = {field.name: field for field in msgspec.structs.fields(kind)}
    field = fields.get("principal")
    return field is not None and field.required and field.type is Principal


WORK = list(list_work(LeaderMessage))
each_kind_of_work = pytest.mark.parametrize("kind", WORK, ids=lambda kind: kind.__name__)


@each_kind_of_work
def test_work_requires_one_principal(kind: type[Struct]) -> None:
    assert has_principal(kind), "add a required principal, or list the message in NOT_WORK"
    nested = list_reachable(*(other for other in list_structs(kind) if other is not Principal))
    assert Principal not in nested, "only the outermost message has a principal"


def test_containers_define_no_work_themselves() -> None:
    for kind in CONTAINERS:
        fields = (f.name for f in descriptors.fields(kind) if not issubclass(f.value_type, Struct))
        assert set(fields) == set(SCALARS[kind.__name__].split()), kind
    assert set(NOT_WORK) <= list_reachable(LeaderMessage)


class _Forgotten(Struct, frozen=True, kw_only=True):
    path: str


class _Optional(Struct, frozen=True, kw_only=True):
    principal: Principal = CLUSTER_PRINCIPAL


class _Extended(LeaderMessage, frozen=True, kw_only=True):
    forgotten: _Forgotten | None = None
    optional: tuple[_Optional, ...] = ()


def test_a_new_job_without_a_required_principal_is_noticed() -> None:
    unchecked = [kind for kind in list_work(_Extended) if not has_principal(kind)]
    assert unchecked == [_Forgotten, _Optional]


@each_kind_of_work
def test_work_without_a_principal_is_not_decoded(kind: type[Struct]) -> None:
    fields = msgspec.msgpack.decode(codec.encode(minimal_instance(kind)))
    del fields["principal"]
    for broken in (fields, fields | {"principal": None}, fields | {"principal": {}}):
        with pytest.raises(Rejected):
            codec.decode(kind, msgspec.msgpack.encode(broken))


def test_an_unknown_author_is_not_an_admin() -> None:
    assert not codec.decode(Principal, msgspec.msgpack.encode({"user": "olga"})).is_admin
    revision = minimal_instance(Revision)
    assert isinstance(revision, Revision)
    assert revision.principal == UNKNOWN_PRINCIPAL
    for author in ("", "admin", "olga", "deployer anna", "viewer vic", "worker w1", "root olga"):
        principal = principal_of(author)
        assert (principal.is_admin, bool(principal.user)) == (False, True), author
    assert principal_of("admin olga") == Principal(user="olga", is_admin=True)


def test_no_request_can_name_a_principal() -> None:
    # Only the node's own agent can reach netproxy.
    requests = {name: it.request for name, it in METHODS.items() if ".Netproxy/" not in name}
    assert [name for name, kind in requests.items() if Principal in list_reachable(kind)] == []


@pytest.mark.slow
def test_only_cluster_work_chooses_its_principal() -> None:
    chooses = re.compile(r"\bCLUSTER_PRINCIPAL\b|\bPrincipal\(|\bis_admin=True").search
    paths = (path for path in (ROOT / "manager").rglob("*.py") if chooses(path.read_text()))
    assert {str(path.relative_to(ROOT)) for path in paths} == set(CLUSTER_WORK)


def test_the_node_checks_every_task_that_a_job_enters() -> None:
    request = ExecStreamRequest(stream_id="s", principal=UNKNOWN_PRINCIPAL)
    assert find_entered_task(replace(request, task_id="t1")) == "t1"
    for field in descriptors.fields(ExecStreamRequest):
        names = field.value_type.__struct_fields__ if issubclass(field.value_type, Struct) else ()
        for name in (name for name in names if "task" in name):
            job = replace(minimal_instance(field.value_type), **{name: "t1"})
            if field.name == "job":
                job = replace(job, action=TaskAction.CONNECT)
            assert find_entered_task(replace(request, **{field.name: job})) == "t1", field.name
