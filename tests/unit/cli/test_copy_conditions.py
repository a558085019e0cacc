"""Every command that consults volumes, and every printed choice, in every condition of a copy.

The CLI and the managers are real. The tests in tests/backups follow the choices on real disks.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest import mock

import pytest

from skep.cli.commands import cluster_restore
from skep.cli.commands.cluster_restore import print_manual_steps
from skep.cli.errors import Failure
from skep.cli.parser import command_line
from skep.domain.base import ClusterId
from skep.domain.messages.backups import BackupJob, BackupResult
from skep.domain.messages.execution import ExecStreamRequest
from skep.domain.project import parse_volume
from skep.domain.rows.backups import BackupKind
from skep.domain.rows.copies import Handover
from skep.domain.rows.ledger import CopyCondition, CopyRole
from skep.domain.rows.objects import Task, Volume
from skep.errors import CallError, Code
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.controllers.notifications.core.copies import observe_copies
from skep.manager.database.store.core.command import Database
from skep.manager.operations.recovery.core.database import ClusterBackup, build_database
from skep.manager.operations.restores import jobs
from skep.manager.orchestration import ledger
from skep.runtime.env import Stream
from tests.support.fake_repositories import FakeRepositories
from tests.support.inprocess import Run
from tests.support.inprocess.disks import SAVED, DiskAgent
from tests.support.inprocess.shell import Shell, fail, succeed
from tests.support.inprocess.transport import ClientStream
from tests.support.restores import add_backup

pytestmark = pytest.mark.slow

DATA, LOGS, PATH = "shop_data", "shop_logs", "/srv/data"
LATEST, OTHER, EMPTY = "latest", "other", ""
LIMIT_S = 20.0
DUMP = "    x-backup: {dump: save, restore: load, volumes: [/data]}\n"
STACK = """\
services:
  db:
    image: db
    x-engine: docker
    command: serve
    volumes: [%s]
    deploy: {update_config: {monitor: 1s}}
volumes: {data: , logs: , new: , pool: {driver: shared}}
"""


class Shop:
    """A database that has written LATEST, with a backup of SAVED. It runs on `home`."""

    def __init__(
        self,
        shell: Shell,
        source: str = "data",
        *,
        logs: bool = False,
        kind: BackupKind = BackupKind.FILES,
    ) -> None:
        self.shell, self.cluster = shell, shell.cluster
        self.name = source if source == PATH else f"shop_{source}"
        text = STACK % f"{source}:/data{', logs:/logs' * logs}"
        self.file = shell.file(
            text.replace("    deploy:", DUMP * (kind is BackupKind.DUMP) + "    deploy:")
        )
        self.cluster.agents.script(None, Run())
        succeed(shell, f"stack deploy shop -d -c {self.file}")
        self.cluster.advance(2)
        self.agents = cast("dict[str, DiskAgent]", self.cluster.agents.by_name)
        self.home, self.other, _ = sorted(self.agents, key=lambda n: not self.agents[n].starts)
        for name in list(self.agents[self.home].disk):
            self.write(self.home, LATEST, name)
        self.agents[self.home].starts.clear()
        if self.name == DATA:
            self.cluster.write(partial(add_backup, name=self.name, backup_id="good", kind=kind))

    @property
    def volume(self) -> Volume:
        return next(row for row in self.cluster.all(Volume) if row.name == self.name)

    def write(self, node: str, content: str | None, name: str = "", **changes: Any) -> None:
        """Change a node's disk. Without content, the volume is deleted."""
        agent = self.agents[node]
        if content is None:
            del agent.disk[name or self.name]
        else:
            agent.write(name or self.name, content, **changes)
        self.cluster.run(agent.report_copies())
        self.cluster.settle()

    def enter(self, change: Callable[[Shop], object]) -> None:
        """Stop the database, apply a change, and ask for a start."""
        succeed(self.shell, "stop -p shop")
        change(self)
        succeed(self.shell, "start -p shop --detach")
        self.cluster.advance(2)

    def run(self, line: str) -> int:
        changed = self.shell.file(STACK % "new:/data", "changed.yml")
        advance, deadline = self.cluster.advance, self.cluster.now() + LIMIT_S

        def advance_within_limit(seconds: float) -> None:
            if self.cluster.now() > deadline:
                # A run waits for its task, which may wait for its data.
                assert line.startswith("run "), f"skep {line} does not return"
                raise Failure("interrupted")
            advance(seconds)

        with mock.patch.object(self.cluster, "advance", advance_within_limit):
            return self.shell.skep(line.format(changed=changed, **vars(self)))

    def list_printed(self, line: str) -> list[str]:
        self.run(line)
        return find_choices(self.shell.out + self.shell.err)

    def list_starts(self) -> list[str]:
        """Return the content that the database's tasks have started with."""
        starts = {id_: at for agent in self.agents.values() for id_, at in agent.starts.items()}
        tasks = (task for task in self.cluster.all(Task) if task.service_name == "shop_db")
        return [starts[task.id]["/data"] for task in tasks if task.id in starts]

    def read(self) -> dict[str, str]:
        """Wait until the database runs, and return what it has started with."""
        cluster = self.cluster
        cluster.wait_until(lambda: cluster.task("shop_db.1").status.is_available, 30)
        task = cluster.task("shop_db.1")
        return self.agents[str(task.node_id).removesuffix("-id")].starts[task.id]

    def list_contents(self) -> set[str]:
        return {
            content
            for agent in self.agents.values()
            for content in (*agent.set_aside, *(files.content for files in agent.disk.values()))
        } - {EMPTY}


def find_choices(text: str) -> list[str]:
    return re.findall(r"skep (volume recover \S+ --(?:existing|empty|stop|backup)[^'\n]*)", text)


@pytest.fixture(autouse=True)
def _disks(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_job(_: object, node_id: str, job: BackupJob, principal: object) -> BackupResult:
        cast("DiskAgent", shell.cluster.agents.by_name[node_id.removesuffix("-id")]).run_job(job)
        return BackupResult()

    async def transfer(
        _: object, link: Stream, node_id: str, request: ExecStreamRequest, sessions: object
    ) -> None:
        agent = cast("DiskAgent", shell.cluster.agents.by_name[node_id.removesuffix("-id")])
        await agent.transfer(link, request)

    receive = ClientStream.receive

    async def receive_while_time_passes(stream: ClientStream) -> bytes | None:
        is_transfer = re.search(b"import|export", b"".join(stream.sent[:1]))
        while is_transfer and stream.is_idle:
            await shell.cluster.env.clock.sleep(0.5)
        return await receive(stream)

    monkeypatch.setattr("tests.support.inprocess.cluster.Agent", DiskAgent)
    monkeypatch.setattr(ClientStream, "receive", receive_while_time_passes)
    monkeypatch.setattr(ExecProxy, "run_on_node", transfer)
    monkeypatch.setattr(jobs, "run_job", run_job)


def prune(shop: Shop) -> None:
    shop.write(shop.home, None)


def overwrite(**changes: Any) -> Callable[[Shop], None]:
    return lambda shop: shop.write(shop.home, OTHER, **changes)


def move(shop: Shop) -> None:
    shop.write(shop.home, OTHER, handover=Handover(at_ns=1, node_name=shop.other))
    shop.write(shop.other, LATEST)


def interrupt(shop: Shop) -> None:
    shop.write(shop.home, OTHER)
    shop.cluster.put(ledger.mark_partial(shop.volume, shop.cluster.node(shop.home).id))


def interrupt_recovery(shop: Shop) -> None:
    prune(shop)
    interrupt(shop)


def kill(shop: Shop) -> None:
    shop.cluster.kill_node(shop.home)


def prune_and_kill(shop: Shop) -> None:
    prune(shop)
    kill(shop)


def remove(shop: Shop) -> None:
    shop.cluster.kill_node(shop.home, wait=False)
    succeed(shop.shell, f"node rm --force {shop.home}")


def survive(shop: Shop) -> None:
    remove(shop)
    shop.write(shop.other, LATEST, id=shop.agents[shop.home].disk[shop.name].copy.id)


def return_after_empty_start(shop: Shop) -> None:
    original = shop.agents[shop.home].disk[shop.name].copy.id
    prune(shop)
    assert shop.run("volume recover {name} --empty -y --node {home}") == 0, shop.shell.err
    shop.write(shop.home, LATEST, id=original)


class State(NamedTuple):
    """How a copy gets into a state, and the content to which each choice of that state leads."""

    covers: CopyCondition | CopyRole
    change: Callable[[Shop], object]
    choices: Mapping[str, str]
    source: str = "data"


LOST = {"--backup good": SAVED, "--empty": EMPTY}
AS_IT_IS = {"--existing --node {home}": OTHER}
ELSEWHERE = "--existing --node {other}"
STATES = {
    "healthy": State(CopyCondition.PRESENT, lambda shop: None, {}),
    "missing": State(CopyCondition.MISSING, prune, LOST),
    "recreated": State(
        CopyCondition.REPLACED, lambda shop: shop.write(shop.home, EMPTY, id=""), LOST
    ),
    "replaced": State(CopyCondition.REPLACED, overwrite(id="new"), {**LOST, "--existing": OTHER}),
    "outdated": State(CopyCondition.OUTDATED, overwrite(starts=1), LOST | AS_IT_IS),
    "moved": State(CopyCondition.MOVED, move, LOST | AS_IT_IS | {ELSEWHERE: LATEST}),
    "diverged": State(
        CopyCondition.DIVERGED,
        overwrite(directory="/new", live_directory="/old"),
        {"--stop --node {home}": OTHER},
    ),
    "partial": State(CopyRole.PARTIAL, interrupt, AS_IT_IS),
    "partial and lost": State(CopyRole.PARTIAL, interrupt_recovery, LOST | AS_IT_IS),
    "unknown": State(
        CopyRole.UNKNOWN, lambda shop: shop.write(shop.other, OTHER), {ELSEWHERE: OTHER}
    ),
    "abandoned": State(
        CopyRole.ABANDONED, return_after_empty_start, {**LOST, "--existing": LATEST}
    ),
    "node down": State(CopyRole.CURRENT, kill, LOST),
    "node removed": State(CopyCondition.NODE_GONE, remove, LOST),
    "survived": State(CopyCondition.NODE_GONE, survive, {**LOST, "--existing": LATEST}),
    "host path missing": State(CopyCondition.MISSING, prune, {"--existing": OTHER}, PATH),
    "host path unmounted": State(
        CopyCondition.REPLACED, overwrite(id=""), {"--existing": OTHER}, PATH
    ),
    "host path down": State(CopyRole.CURRENT, kill, {"--empty": EMPTY}, PATH),
    "host path removed": State(
        CopyCondition.NODE_GONE, remove, {"--empty": EMPTY, "--existing --node NODE": OTHER}, PATH
    ),
    "shared": State(
        CopyCondition.NODE_GONE,
        lambda shop: shop.cluster.put(ledger.await_data(shop.volume)),
        {"--existing": LATEST},
        "pool",
    ),
}
WITHOUT_DATA = {CopyCondition.UNCONFIRMED, CopyRole.FORMER, CopyRole.CANDIDATE}
"""No slot has data in such a copy, or waits because of it."""

GUARDS = (
    "stack deploy shop -d -c {changed}",
    "up -p shop -d -f {changed}",
    "create -p shop -d -f {changed}",
    "service update -d --mount-rm /data shop_db",
    "service scale -d shop_db=2",
    "scale -p shop -d db=2",
    "volume rm -f {name}",
    "backup restore {name}",
    "volume recover {name} --empty",
    "down -p shop --volumes",
    "stack rm --volumes shop",
    "node rm {home}",
)
"""Commands that are rejected for a healthy copy."""
VIEWS = (
    "volume ls",
    "volume ls --all --format json",
    "volume inspect {name}",
    "backup ls",
    "node ls",
    "node inspect {other}",
    "service ls",
    "service ps shop_db",
    "service inspect shop_db",
    "stack ls",
    "stack ps shop",
    "stack services shop",
    "ps -p shop",
    "ls",
    "images -p shop",
    "volumes -p shop",
    "operation ls",
)
"""Commands that succeed in every state."""
OTHERS = (
    "why shop_db",
    "cluster status",
    "backup status",
    "plan -p shop -f {changed}",
    "volume create {name}",
    "service update -d --env-add A=1 shop_db",
    "service rollback -d shop_db",
    "stack deploy shop -d -c {file}",
    "rollback -p shop -d",
    "restart -p shop -d",
    "node rebalance -d",
    "node update --availability drain {home}",
    "node update --availability active {home}",
    "up -p shop --wait-timeout 10 --force-recreate -f {file}",
    "kill -p shop -d",
    "up -p shop --wait-timeout 10 --no-recreate -f {changed}",
    "service recover -d shop_db",
    "stop -p shop -d",
    "start -p shop -d",
    "backup verify -d {name}",
    "backup run -d {name}",
    "cluster restore -d",
    "cluster resume",
    "volume move -d {name} {other}",
    "node reboot -d {home}",
    "service create -d --name second --mount source={name},target=/data,readonly -- serve",
    "run -p shop -d db true",
    "run -p shop -f {file} -d db true",
    "run -p shop -f {changed} -d db true",
    "service rm second",
    "rm -p shop --stop --force",
    "up -p shop --wait-timeout 10 -f {file}",
)
"""Commands that may be rejected, and that must not let the database start with other data."""
UNRELATED = re.compile(
    r"(local|job|network|ingress|config|secret|image|registry|notify|import|user|context) .*"
    r"|init|join|leave|join-token|ca|unlock|logs|exec|cp|history|runs|port-forward|events|top|ui"
    r"|audit|completion|upgrade|support-bundle|version|operation (wait|cancel|inspect)"
    r"|build|push|pull|convert|port|stats"
    r"|cluster (update|transfer-leader|unlock-key|export|force-new)"
    r"|node (ps|add|promote|demote|resolve-duplicate|setup)|service (logs|wait|approve|stats)"
    r"|stack (wait|unfollow|recipient|config)|backup (destination .*|policy|key|rm)"
)
DEPLOYS = (
    "stack release staging shop -d -c {changed}",
    "stack follow shop https://git.example.com/shop -y --privileged",
)
"""Deploys of new storage that need another stack or a repository."""
EXPORT, IMPORT = "volume export {name} {file}.tar --raw", "volume import {name} {file}.tar"


def enter(shell: Shell, name: str) -> Shop:
    state = STATES[name]
    shop = Shop(shell, state.source)
    if name == "shared":
        for agent in shop.agents.values():
            agent.write(shop.name, LATEST)
    shop.enter(state.change)
    assert any(state.covers in (copy.role, copy.condition) for copy in shop.volume.ledger.copies)
    return shop


def test_every_condition_and_command_is_covered() -> None:
    assert {state.covers for state in STATES.values()} | WITHOUT_DATA == {*CopyCondition, *CopyRole}
    groups = command_line.names()
    commands = {f"{group} {name}".strip() for group in groups for name in groups[group]}
    lines = [f"{line} " for line in (*GUARDS, *VIEWS, *OTHERS, *DEPLOYS, EXPORT, IMPORT)]
    related = (name for name in commands - groups.keys() if not UNRELATED.fullmatch(name))
    assert [name for name in related if not any(at.startswith(f"{name} ") for at in lines)] == []


@pytest.mark.parametrize("state", STATES)
def test_no_guard_is_weaker_than_for_a_healthy_copy(shell: Shell, state: str) -> None:
    shop = enter(shell, state)
    before, contents = shop.volume, shop.list_contents()
    for line in (*VIEWS, *GUARDS, *OTHERS):
        # Removing a stack never deletes a host path.
        if shop.volume.is_bind and "--volumes" in line:
            continue
        code = shop.run(line)
        assert not re.search("--help|internal error", shell.err), (line, shell.err)
        if line not in OTHERS:
            assert (code == 0) == (line in VIEWS), (line, shell.err)
            assert shop.volume.ledger == before.ledger, line
        assert before.ledger.services <= shop.volume.ledger.services, line
        assert set(shop.list_starts()) <= {LATEST}, line
        assert contents <= shop.list_contents(), line


@pytest.mark.parametrize("state", STATES)
def test_other_deploys_need_the_confirmation_too(
    shell: Shell, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeRepositories(monkeypatch).push({"compose.yaml": STACK % "new:/data"})
    shop = enter(shell, state)
    succeed(shell, f"stack deploy staging -c {shell.file(STACK % '', 'staging.yml')}")
    before = shell.cluster.service("shop_db").spec
    for line in DEPLOYS:
        assert shop.run(line) != 0, line
        assert "--accept-new-storage" in shell.err or "stale copy" in shell.err, shell.err
        assert shell.cluster.service("shop_db").spec == before


@pytest.mark.parametrize("state", [name for name in STATES if STATES[name].source != PATH])
def test_archives_have_the_latest_data_and_replace_it_without_loss(
    shell: Shell, state: str
) -> None:
    shop = enter(shell, state)
    contents, archive = shop.list_contents(), Path(f"{shop.file}.tar")
    assert (shop.run(EXPORT) == 0) == (state in ("healthy", "unknown", "shared")), shell.err
    assert not archive.exists() or archive.read_text() == LATEST
    archive.write_text("imported")
    if state in ("healthy", "unknown"):
        succeed(shell, "stop -p shop")
    is_imported = shop.run(IMPORT) == 0
    assert is_imported == (state not in ("diverged", "node down")), shell.err
    assert shop.list_contents() == contents | ({"imported"} if is_imported else set())
    # The nodes only pretend to share their files.
    if is_imported and state != "shared":
        succeed(shell, "start -p shop -d")
        assert shop.read() == {"/data": "imported"}


@pytest.mark.parametrize("state", STATES)
def test_a_restored_cluster_waits_for_the_data(shell: Shell, state: str) -> None:
    shop, database = enter(shell, state), Database()
    database.tables = shell.cluster.tables
    print_manual_steps(ClusterBackup(database))
    assert find_choices(shell.capsys.readouterr().out)
    [volume] = build_database(ClusterBackup(database), ClusterId("new"), 0, 1).tables.all(Volume)
    assert (volume.ledger.usable, volume.ledger.services) == ([], shop.volume.ledger.services)


@pytest.mark.parametrize("state", STATES)
def test_a_state_prints_exactly_the_choices_that_it_accepts(shell: Shell, state: str) -> None:
    shop = enter(shell, state)
    expected = {
        f"volume recover {shop.name} {flags}".format(**vars(shop))
        for flags in STATES[state].choices
    }
    listed = shop.list_printed("volume recover {name}")
    # The steps for a diverged copy include the choice of its next state.
    assert set(listed[: -1 if state == "diverged" else None]) == expected
    notifications = (" ".join(row.describe()) for row in observe_copies(shop.cluster.tables))
    displays = [
        *map(find_choices, notifications),
        *map(shop.list_printed, ("volume ls", "why shop_db")),
    ]
    shown = {line.removesuffix("-id") for lines in displays for line in lines}
    if "down" in state:
        assert "skep volume recover shop_db" in shell.out
    else:
        assert shown == {line for line in expected if "--backup" not in line}
    for flag in ("--existing", "--empty", "--stop", "--backup good"):
        if not any(flag in line for line in expected):
            assert (
                set(find_choices(fail(shell, f"volume recover {shop.name} {flag} -y"))) <= expected
            )


@pytest.mark.parametrize(
    ("state", "flags"), [(name, flags) for name in STATES for flags in STATES[name].choices]
)
def test_each_choice_leads_to_its_data(shell: Shell, state: str, flags: str) -> None:
    shop = enter(shell, state)
    if shop.name == PATH and "--existing" in flags:
        shop.agents[shop.other if "NODE" in flags else shop.home].write(PATH, OTHER)
    if state == "unknown":
        succeed(shell, "stop -p shop")
    contents = shop.list_contents()
    assert shop.run("volume recover {name} -y " + flags.replace("NODE", shop.other)) == 0, shell.err
    for line in find_choices(shell.out):
        succeed(shell, line)
    if state == "unknown":
        succeed(shell, "start -p shop")
    assert shop.read() == {"/data": STATES[state].choices[flags]}
    assert contents <= shop.list_contents()
    shop.cluster.advance(2)
    assert not shop.list_printed("why shop_db")


@pytest.mark.parametrize("kind", [BackupKind.FILES, BackupKind.DUMP])
@pytest.mark.parametrize("change", [kill, remove, prune_and_kill])
@pytest.mark.parametrize(
    "lines",
    [
        (f"{DATA} --latest", f"{LOGS} --empty"),
        (f"{LOGS} --empty", f"{DATA} --latest"),
        ("shop_db --latest --allow-empty",),
    ],
)
def test_volumes_are_recovered_in_any_order_or_together(
    shell: Shell, kind: BackupKind, change: Callable[[Shop], None], lines: tuple[str, ...]
) -> None:
    shop = Shop(shell, logs=True, kind=kind)
    shop.enter(change)
    for line in lines:
        assert not shop.list_starts()
        succeed(shell, f"volume recover {line} -y")
        assert bool(find_choices(shell.err)) == (line != lines[-1])
    assert shop.read() == {"/data": SAVED, "/logs": EMPTY}


def test_a_host_path_starts_empty_only_in_an_empty_directory(shell: Shell) -> None:
    shop = enter(shell, "host path removed")
    line = f"volume recover {PATH} --empty -y --node {shop.other}"
    shop.agents[shop.other].write(PATH, OTHER)
    assert "move them away" in fail(shell, line)
    shop.agents[shop.other].write(PATH, EMPTY)
    succeed(shell, line)
    assert shop.read() == {"/data": EMPTY}


def test_existing_files_must_join_the_other_volumes(shell: Shell) -> None:
    shop = Shop(shell, logs=True)
    shop.enter(move)
    assert shop.run("volume recover {name} " + ELSEWHERE) != 0
    assert shop.volume.ledger.losses
    for line in re.findall("'skep (volume .*?)'", shell.err):
        succeed(shell, line.replace("FILE", f"{shop.file}.tar"))
    assert shop.read() == {"/data": LATEST, "/logs": LATEST}


def test_concurrent_recoveries_of_one_slot_use_one_node(shell: Shell) -> None:
    shop = Shop(shell, logs=True)
    shop.cluster.write(partial(add_backup, name=LOGS, backup_id="logs"))
    shop.enter(remove)
    with mock.patch.object(jobs, "run_job", side_effect=CallError(Code.UNAVAILABLE, "busy")):
        for name in (DATA, LOGS):
            succeed(shell, f"volume recover {name} --latest -y -d")
    assert shop.read() == {"/data": SAVED, "/logs": SAVED}


def test_a_restore_fails_if_its_slot_has_continued_elsewhere(shell: Shell) -> None:
    shop = Shop(shell, logs=True)
    shop.enter(prune)
    shop.write(shop.home, OTHER, LOGS, id="new")
    with mock.patch.object(jobs, "run_job", side_effect=CallError(Code.UNAVAILABLE, "busy")):
        operation = succeed(shell, f"volume recover {DATA} --latest -y -d --node {shop.other}")
        succeed(shell, f"volume recover {LOGS} --existing")
    assert "could not start" in fail(shell, f"operation wait {operation}")
    succeed(shell, f"volume recover {DATA} --latest -y")
    assert shop.read() == {"/data": SAVED, "/logs": OTHER}


def test_switching_to_unknown_copies_warns_until_all_are_on_one_node(shell: Shell) -> None:
    shop = Shop(shell, logs=True)
    succeed(shell, "stop -p shop")
    for name in (DATA, LOGS):
        shop.write(shop.other, OTHER, name)
        succeed(shell, f"volume recover {name} --existing --node {shop.other}")
        assert ("could not start" in shell.err) == (name == DATA)


def act_as_deployer(shell: Shell) -> None:
    succeed(shell, f"user create anna --role deployer --stack shop --file {shell.directory}/anna")
    shell.cluster.act_as("anna")


@pytest.mark.parametrize("state", ["replaced", "moved", "diverged", "unknown", "survived"])
def test_choices_for_admins_are_labeled(shell: Shell, state: str) -> None:
    shop = enter(shell, state)
    act_as_deployer(shell)
    line = shop.list_printed("volume recover {name}")[0]
    is_labeled = f"(admins only) with 'skep {line}'" in shell.out
    shop.run(line)
    assert is_labeled == ("only admins" in shell.err) == (state != "survived")


def test_only_admins_accept_a_diverged_copy_after_its_stop(shell: Shell) -> None:
    [line] = enter(shell, "diverged").list_printed("volume recover {name} --stop")
    act_as_deployer(shell)
    assert "only admins may decide" in fail(shell, line)


def test_services_and_volumes_need_the_same_access(shell: Shell) -> None:
    shop = Shop(shell)
    tool = "  tool: {image: tool, x-engine: docker, privileged: true, volumes: ['data:/data:ro']}\n"
    text = (STACK % "data:/data").replace("  db:", tool + "  db:")
    succeed(shell, f"stack deploy shop -c {shell.file(text)}")
    shop.enter(survive)
    act_as_deployer(shell)
    for ref in (DATA, "shop_db"):
        for flag in ("--existing", "--empty", ""):
            error = fail(shell, f"volume recover {ref} {flag} -y")
            assert "read-only for deployer anna, because service 'shop_tool'" in error


def test_a_relative_mount_is_called_by_its_path(shell: Shell) -> None:
    shop, path = Shop(shell, "./data"), "shop:./data"
    name, database = parse_volume(path), Database()
    shell.cluster.write(partial(add_backup, name=name, backup_id="good"))
    output = fail(shell, f"volume import {path} {shop.file}")
    succeed(shell, "stop -p shop")
    failures = [CallError(code, f"volume {name}") for code in (Code.NOT_FOUND, Code.UNAVAILABLE)]
    with mock.patch.object(jobs, "run_job", side_effect=[*failures, BackupResult()]):
        shell.watch(f"volume import {path} {shop.file}")
    database.tables = shell.cluster.tables
    cluster_restore._print_contents(database)
    output += shell.err + shell.capsys.readouterr().out
    assert name not in output
    assert f"reverting: volume {path}" in output
    assert f"volume {path}: backup" in output


def test_volumes_of_one_service_take_different_choices(shell: Shell) -> None:
    shop = Shop(shell, logs=True)
    shop.enter(overwrite(id="new"))
    shop.write(shop.home, None, LOGS)
    before = shop.volume
    assert f"no files in volume {LOGS}" in fail(shell, "volume recover shop_db --existing")
    assert shop.volume == before
    [line] = shop.list_printed("volume recover {name} --existing")
    succeed(shell, f"{line} -y")
    assert shop.read() == {"/data": OTHER, "/logs": EMPTY}


@pytest.mark.parametrize(("flags", "content"), STATES["replaced"].choices.items())
def test_a_volume_is_recovered_without_its_service(shell: Shell, flags: str, content: str) -> None:
    shop = enter(shell, "replaced")
    succeed(shell, "stack rm shop")
    assert "Delete all data" in fail(shell, f"volume rm {DATA}")
    succeed(shell, f"volume recover {DATA} {flags} -y")
    succeed(shell, f"stack deploy shop -c {shop.file}")
    assert shop.read() == {"/data": content}


def test_a_printed_choice_affects_only_its_replica(shell: Shell) -> None:
    succeed(shell, "service create --name kv --replicas 2 --mount source=kv,target=/data -- serve")
    for task in shell.cluster.tasks("kv"):
        succeed(shell, f"node rm --force {task.node_id}")
    [line] = find_choices(shell.out + shell.err)
    succeed(shell, f"{line} -y")
    assert [at.slot for at in shell.cluster.all(Volume)[0].ledger.waiting] == [1]


def test_a_lost_copy_is_not_imported_over_other_replicas(shell: Shell) -> None:
    succeed(shell, "service create --name kv --replicas 3 --mount source=kv,target=/data -- serve")
    succeed(shell, f"node rm --force {shell.cluster.task('kv.1').node_id}")
    assert "another replica's data" in fail(shell, f"volume import kv {shell.file(SAVED)}")


def test_a_choice_for_a_volume_spares_the_service_with_its_name(shell: Shell) -> None:
    mounts = "--mount source=kv,target=/cache --mount source=rows,target=/data"
    succeed(shell, f"service create --name kv {mounts} -- serve")
    succeed(shell, f"node rm --force {shell.cluster.task('kv.1').node_id}")
    succeed(shell, "volume recover kv --empty -y")
    error = fail(shell, "volume recover kv --empty -y")
    assert [row.name for row in shell.cluster.all(Volume) if row.ledger.losses] == ["rows"]
    [line] = re.findall("'skep (volume recover .*)'", error)
    succeed(shell, f"{line} --empty -y")
    assert shell.cluster.task("kv.1").status.is_available


def test_partial_shared_files_are_accepted_without_the_node_that_wrote_them(shell: Shell) -> None:
    shop = Shop(shell, "pool")
    shop.enter(interrupt)
    remove(shop)
    [line] = set(shop.list_printed("volume recover {name}"))
    succeed(shell, line)
    assert not shop.volume.ledger.partial
