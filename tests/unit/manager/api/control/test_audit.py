"""Tests for batching calls into the audit log."""

from __future__ import annotations

from collections import Counter

from skep.api import codec
from skep.domain.base import ClusterId
from skep.domain.identity import FORWARDED, Caller, Identity, Role
from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.users import AuditEntry
from skep.manager.api.control import audit
from skep.manager.api.control.audit import AuditLog
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.fake_raft import FakeRaft

EXEC = "skep.v1.Execution/Exec"


def caller(role: Role, name: str) -> Caller:
    identity = Identity(cluster_id=ClusterId("c1"), role=role, name=name)
    return Caller(identity=identity, serial="1", expires_at_ns=1)


def test_denied_calls_do_not_crowd_out_allowed_calls() -> None:
    async def test(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        log = AuditLog(env, store, LeaderClient(env, is_leader=True))
        vera, dora = caller(Role.VIEWER, "vera"), caller(Role.DEPLOYER, "dora")
        for number in range(2 * audit.DENIED_LIMIT):
            log.record_for(vera, f"call{number}", "", "not for viewers")
        for task in ("web.1", "web.1", "db.1"):
            log.record_for(dora, EXEC, task, "")
        for number in range(audit.ALLOWED_LIMIT):
            log.record_for(dora, EXEC, f"job.{number}", "")
        await env.clock.sleep(1)
        rows = list(store.tables.all(AuditEntry))
        assert len([row for row in rows if row.denial_reason]) == audit.DENIED_LIMIT
        allowed = Counter({row.subject: row.count for row in rows if not row.denial_reason})
        assert allowed["web.1"] == 2
        assert allowed["db.1"] == 1
        assert allowed[audit.SEVERAL] == 2
        assert allowed.total() == audit.ALLOWED_LIMIT + 3

    in_simulation(test)


def test_denied_call_is_logged_with_its_subject() -> None:
    async def test(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        log = AuditLog(env, store, LeaderClient(env, is_leader=True))
        vera, reason = caller(Role.VIEWER, "vera"), "not for viewers"
        web, db = (codec.encode(RemoveRequest(request_id="1", ref=name)) for name in ("web", "db"))
        log.record_denial(vera, f"{FORWARDED}skep.v1.Control/RemoveService", web, reason)
        log.record_denial(vera, "skep.v1.Control/RemoveStack", web, reason)
        log.record_denial(vera, "skep.v1.Control/RemoveStack", db, reason)
        log.record_denial(vera, "skep.v1.Control/RemoveTask", b"\xff", reason)
        log.record_denial(vera, "skep.v1.Control/Nothing", web, reason)
        await env.clock.sleep(1)
        subjects = {
            row.call.rpartition("/")[2]: row.subject for row in store.tables.all(AuditEntry)
        }
        assert subjects == {
            "RemoveService": "web",
            "RemoveStack": audit.SEVERAL,
            "RemoveTask": "",
            "Nothing": "",
        }

    in_simulation(test)
