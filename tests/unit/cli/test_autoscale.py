"""Autoscaling through `skep` commands, with an in-process manager and a scripted queue."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import (
    UpdateServiceRequest,
)
from skep.domain.options.docker import service_from_docker, service_to_swarm_view
from skep.domain.rows.autoscale import AutoscaleStatus
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.sleep import SleepStatus
from skep.domain.tasktext import quote
from skep.errors import Rejected, Retryable
from skep.explain.transitions import describe_service
from skep.manager.api.control.core.services import update_service
from skep.manager.controllers.autoscaler import actor
from skep.manager.controllers.autoscaler.core.queues import QueueSource
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.stacks.core.releases.watch import _find_migrations
from tests.support.inprocess import Exit, Hold, Run
from tests.support.inprocess.shell import Shell

pytestmark = pytest.mark.slow


NAME = "shop_mail"
STACK = """
services:
  mail:
    command: serve {version}
    user: nobody
    deploy:
      replicas: 1
      update_config: {{monitor: 0s, parallelism: 0, failure_action: rollback}}
    x-autoscale:
      min: {min}
      max: {max}
      queue: {{command: length, target: 10, interval: 5s}}
      scale_down_delay: 0s
      idle_timeout: 5s
"""


class Queue:
    """The length that nodes report, or None for a failure, and the tasks that were used."""

    def __init__(self, shell: Shell) -> None:
        self.length: int | None = 1
        self.sources: list[QueueSource] = []
        self._shell = shell

    async def read(self, _: object, source: QueueSource, __: object) -> int:
        self.sources.append(source)
        if self.length is None:
            raise Retryable(quote("wrong password hunter2"))
        return self.length

    def expect(self, length: int | None, replicas: int) -> None:
        self.length = length
        self._shell.cluster.wait_until(lambda: count(self._shell) == replicas)
        self._shell.cluster.settle()


@pytest.fixture
def queue(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Queue:
    queue = Queue(shell)
    monkeypatch.setattr(actor, "read_length", queue.read)
    shell.cluster.agents.script(None, Run())
    return queue


def succeed(shell: Shell, line: str, *more: str) -> str:
    assert shell.skep(line, *more) == 0, shell.err
    return shell.out


def file(shell: Shell, version: str = "v1", low: int = 1, high: int = 6) -> str:
    return f"shop -c {shell.file(STACK.format(version=version, min=low, max=high))}"


def count(shell: Shell) -> int:
    return shell.cluster.service(NAME).spec.replicas


def watchers(shell: Shell) -> list[Service]:
    return [row for row in shell.cluster.all(Service) if row.one_off]


def add_deployer(shell: Shell, name: str, stack: str) -> None:
    path = shell.directory / name
    succeed(shell, f"user create {name} --role deployer --stack {stack} --file {path}")


@pytest.mark.parametrize(
    ("settings", "more", "error"),
    [
        ("min: 2", "", "maximum number of replicas is required"),
        ("min: 3, max: 2", "", "greater than the maximum"),
        ("max: 2", "", "requires a metric"),
        ("max: 2, cpu: 70", "", "must be a percentage"),
        ("max: 2, memory: 70%", "", "memory"),
        ("max: 2, cpu: 95%", "cpus: 1", "would never scale up"),
        ("max: 2, cpu: 70%", "deploy: {mode: global}", "mode 'global'"),
        ("max: 2, cpu: 70%", "deploy: {mode: replicated-job}", "mode 'replicated-job'"),
        ("max: 2, cpu: 70%", "x-members: true", "x-members"),
        ("max: 2, cpu: 70%", "volumes: ['data:/data']", "/data is single-writer"),
        ("max: 2, cpu: 70%", "image: a, volumes: [/data]", "x-scratch-volumes"),
        ("max: 2, requests_per_second: 5", "", "no HTTP route"),
        ("max: 2, queue: {target: 1}", "", "either a command or a URL"),
        ("max: 2, queue: {command: a}", "", "items per replica"),
        ("max: 2, queue: {url: 'file:///a', target: 1}", "", "HTTP or HTTPS URL"),
        ("max: 2, queue: {command: a, target: 1}", "user: root", "root user"),
        ("max: 2, queue: {command: a, target: 1}", "user: '00:5'", "root user"),
    ],
)
def test_invalid_settings(shell: Shell, settings: str, more: str, error: str) -> None:
    engine = "docker" if "image" in more else "process"
    service = f"{{command: a, x-engine: {engine}, x-autoscale: {{{settings}}}, {more}}}"
    path = shell.file(f"services: {{a: {service}}}\nvolumes: {{data: }}")
    assert shell.skep(f"stack deploy shop -c {path}") != 0
    assert error in shell.err
    assert "shop.yml:1:" in shell.err


def test_deploys_and_rollbacks_keep_the_count(shell: Shell, queue: Queue) -> None:
    cluster = shell.cluster
    succeed(shell, f"stack deploy {file(shell)}")
    before = cluster.service(NAME)
    queue.expect(45, 5)
    event = "autoscaled 1 -> 5: queue length is 45 (target: 10 per replica)"
    assert describe_service(before, cluster.service(NAME)) == [event]
    assert event in succeed(shell, f"why service/{NAME}")
    # From here on, the autoscaler cannot repair a wrong count.
    queue.length = None
    succeed(shell, f"plan -p {file(shell)}")
    succeed(shell, f"stack deploy {file(shell)}")
    assert (count(shell), cluster.stack("shop").revision) == (5, 1)
    succeed(shell, f"stack deploy {file(shell, 'v2', high=4)}")
    assert count(shell) == 4
    succeed(shell, "rollback -p shop")
    assert (count(shell), cluster.service(NAME).spec.task.run.args[-1]) == (4, "v1")
    cluster.agents.script(NAME, Exit(1), command="bad")
    assert shell.skep(f"stack deploy {file(shell, 'bad', low=8, high=9)}") != 0
    assert (count(shell), cluster.service(NAME).spec.task.run.args[-1]) == (6, "v1")
    succeed(shell, f"service rollback {NAME} --to 2")
    assert count(shell) == 4


def test_release_scales_up_but_not_down(shell: Shell, queue: Queue) -> None:
    succeed(shell, f"stack deploy {file(shell)}")
    shell.cluster.agents.script(NAME, Hold(), command="v2")
    succeed(shell, f"service update -d --update-order start-first --args v2 {NAME}")
    queue.expect(30, 3)
    queue.length = 1
    shell.cluster.advance(12)
    assert count(shell) == 3
    shell.cluster.agents.reset()
    queue.expect(1, 1)


def test_flags_and_manual_scaling(shell: Shell) -> None:
    flags = "--autoscale-min 2 --autoscale-max 4 --autoscale-cpu 70%"
    succeed(shell, f"service create --name {NAME} {flags} serve")
    assert count(shell) == 2
    succeed(shell, f"service scale {NAME}=4")
    assert "is autoscaled" in shell.err
    for line in (f"scale {NAME}=5", f"scale {NAME}=0", f"update --replicas 1 {NAME}"):
        assert shell.skep(f"service {line}") != 0
        assert "between 2 and 4 replicas" in shell.err
    succeed(shell, f"service update --autoscale-max 3 {NAME}")
    assert "2 to 3 replicas, each for 70% CPU" in succeed(shell, f"service inspect --pretty {NAME}")
    succeed(shell, f"service update --no-autoscale {NAME}")
    assert (count(shell), shell.cluster.service(NAME).spec.autoscale) == (3, None)


def test_docker_update_keeps_the_settings_and_the_range(shell: Shell) -> None:
    succeed(shell, f"stack deploy {file(shell)}")
    current = shell.cluster.service(NAME).spec

    def scale(replicas: int) -> Transaction:
        body = service_to_swarm_view(replace(current, replicas=replicas))
        spec, tx = service_from_docker(body, current), Transaction(shell.cluster.tables, 0)
        service = update_service(tx, UpdateServiceRequest(request_id="", ref=NAME, spec=spec), str)
        assert service.spec == replace(current, replicas=replicas)
        return tx

    with pytest.raises(Rejected, match="between 1 and 6"):
        scale(7)
    scale(6)


def test_settings_survive_stack_config(shell: Shell) -> None:
    text = succeed(shell, f"stack config {file(shell, low=0).removeprefix('shop')}")
    assert "min: 0" in text
    assert "command: length" in text
    assert succeed(shell, f"stack config -c {shell.file(text)}") == text


def test_quota_capacity_and_maximum(shell: Shell, queue: Queue) -> None:
    add_deployer(shell, "anna", "shop")
    succeed(shell, f"user create olga --role admin --file {shell.directory / 'olga'}")
    succeed(shell, "user limit anna --tasks 2")
    shell.cluster.act_as("anna")
    succeed(shell, f"stack deploy {file(shell)}")
    succeed(shell, f"service update --reserve-cpu 3 {NAME}")
    queue.expect(1000, 2)
    assert not queue.sources[-1].principal.is_admin
    assert "cannot scale up: quota reached" in succeed(shell, f"why service/{NAME}")
    shell.cluster.act_as("olga")
    succeed(shell, "user limit anna --tasks 20")
    queue.expect(1000, 3)
    assert "cannot scale up: no capacity" in succeed(shell, f"why service/{NAME}")
    succeed(shell, f"service update --reserve-cpu 1 {NAME}")
    queue.expect(1000, 6)
    assert "than the maximum of 6" in succeed(shell, f"why service/{NAME}")


@pytest.mark.parametrize(("released", "replicas"), [(NAME, 3), ("shop_web", 4)])
def test_quota_for_a_release_is_left_free(
    shell: Shell, queue: Queue, released: str, replicas: int
) -> None:
    add_deployer(shell, "anna", "shop")
    succeed(shell, "user limit anna --tasks 8")
    shell.cluster.act_as("anna")
    web = "  web: {command: serve, user: nobody, deploy: {replicas: 2}}\n"
    succeed(
        shell, f"stack deploy shop -c {shell.file(STACK.format(version=1, min=1, max=6) + web)}"
    )
    succeed(shell, f"service update --update-strategy blue-green {released}")
    queue.expect(1000, replicas)
    shell.cluster.advance(30)
    assert count(shell) == replicas
    assert "blue-green releases need" in succeed(shell, f"why service/{NAME}")
    succeed(shell, f"service update --args next {released}")
    succeed(shell, f"service approve {released}")


def test_deployer_cannot_run_a_command_in_a_privileged_task(shell: Shell) -> None:
    add_deployer(shell, "anna", "shop")
    succeed(shell, f"stack deploy {file(shell)}")
    succeed(shell, f"service update --user daemon {NAME}")
    shell.cluster.act_as("anna")
    assert shell.skep(f"service update --autoscale-queue-cmd id {NAME}") != 0
    assert "read-only" in shell.err
    assert shell.skep(f"service update -d --autoscale-queue-cmd id --user nobody {NAME}") != 0


def test_queue_wakes_a_sleeping_service(shell: Shell, queue: Queue) -> None:
    cluster = shell.cluster
    add_deployer(shell, "anna", "shop")
    succeed(shell, "user limit anna --tasks 1")
    cluster.act_as("anna")
    succeed(shell, f"stack deploy {file(shell, low=0)}")
    queue.expect(0, 0)
    queue.expect(1, 1)
    assert queue.sources[-1].task.origin is not None
    cluster.wait_until(lambda: not watchers(shell))
    queue.expect(0, 0)
    assert watchers(shell)
    succeed(shell, f"service update --no-autoscale {NAME}")
    assert count(shell) == 1
    cluster.wait_until(lambda: not watchers(shell))


def test_stopped_service_is_not_woken(shell: Shell, queue: Queue) -> None:
    succeed(shell, f"stack deploy {file(shell, low=0)}")
    queue.expect(0, 0)
    succeed(shell, "stop -p shop")
    queue.length = 20
    shell.cluster.advance(11)
    assert (count(shell), watchers(shell)) == (0, [])
    succeed(shell, "start -p shop")
    queue.expect(20, 2)


def test_unreadable_queue_wakes_the_service(shell: Shell, queue: Queue) -> None:
    add_deployer(shell, "bert", "bank")
    succeed(shell, f"stack deploy {file(shell, low=0)}")
    queue.expect(0, 0)
    queue.expect(None, 1)
    assert "hunter2" in succeed(shell, f"why service/{NAME}")
    shell.cluster.act_as("bert")
    assert "hunter2" not in succeed(shell, f"service inspect {NAME}")


def test_watcher_makes_way_for_a_volume_operation(shell: Shell, queue: Queue) -> None:
    cluster = shell.cluster
    text = STACK.format(version="v1", min=0, max=1) + "    volumes: [data:/data]\nvolumes: {data: }"
    succeed(shell, f"stack deploy shop -c {shell.file(text)}")
    queue.expect(0, 0)
    assert watchers(shell)
    [volume] = cluster.all(Volume)
    cluster.put(volume, lock=VolumeLock(operation_id="backup", activity="backed up"))
    cluster.write(lambda tx: holds.hold_volume(tx, volume.id, "backup"))
    cluster.wait_until(lambda: not watchers(shell), timeout_s=20)
    cluster.write(lambda tx: holds.release(tx, "backup"))
    cluster.wait_until(lambda: watchers(shell), timeout_s=20)
    assert count(shell) == 0


def test_starting_dependent_keeps_a_consumer_awake(shell: Shell, queue: Queue) -> None:
    text = STACK.format(version="v1", min=0, max=1) + "  web: {command: web, depends_on: [mail]}"
    shell.cluster.agents.script("shop_web", Hold())
    queue.length = 0
    succeed(shell, f"stack deploy -d shop -c {shell.file(text)}")
    shell.cluster.advance(25)
    assert "autoscaled" not in succeed(shell, f"why service/{NAME}")
    shell.cluster.agents.reset()
    queue.expect(0, 0)


def test_watcher_is_not_mistaken_for_a_migration(shell: Shell, queue: Queue) -> None:
    succeed(shell, f"stack deploy {file(shell, low=0)}")
    queue.expect(0, 0)
    stack = shell.cluster.stack("shop")
    assert watchers(shell)
    release, *_ = shell.cluster.tables.releases_of(stack.id)
    assert _find_migrations(shell.cluster.tables, stack, release) == ()


def test_admin_operations_do_not_lift_the_quota(shell: Shell, queue: Queue) -> None:
    add_deployer(shell, "anna", "shop")
    succeed(shell, f"user create olga --role admin --file {shell.directory / 'olga'}")
    succeed(shell, "user limit anna --tasks 2")
    shell.cluster.act_as("anna")
    succeed(shell, f"stack deploy {file(shell)}")
    queue.expect(1000, 2)
    shell.cluster.act_as("olga")
    succeed(shell, f"service scale -d {NAME}=1")
    succeed(shell, f"restart service/{NAME}")
    shell.cluster.advance(20)
    assert count(shell) == 2
    succeed(shell, f"service update -d --autoscale-max 5 {NAME}")
    queue.expect(1000, 5)


def test_dependent_waits_until_an_updated_service_has_woken(shell: Shell, queue: Queue) -> None:
    succeed(shell, f"stack deploy {file(shell, low=0)}")
    succeed(shell, f"stack deploy {file(shell, 'v2', low=0)}")
    queue.expect(0, 0)
    shell.cluster.agents.script(NAME, Hold())
    text = STACK.format(version="v2", min=0, max=6) + "  web: {command: web, depends_on: [mail]}"
    succeed(shell, f"stack deploy -d shop -c {shell.file(text)}")
    queue.expect(0, 1)
    shell.cluster.advance(3)
    assert shell.cluster.tables.named(Service, "shop_web") is None
    shell.cluster.agents.reset()
    succeed(shell, "service wait -p shop")


def test_scale_up_during_a_long_deploy_gets_time_to_start(shell: Shell, queue: Queue) -> None:
    cluster = shell.cluster
    text = STACK.format(version="v1", min=1, max=6)
    text += "  import: {command: import, deploy: {mode: replicated-job}}"
    cluster.agents.script("shop_import", Hold())
    text = text.replace("monitor: 0s", "monitor: 0s, x-healthy-deadline: 10s")
    succeed(shell, f"stack deploy -d shop -c {shell.file(text)}")
    cluster.advance(15)
    cluster.agents.script(NAME, Hold(), slot=2)
    queue.expect(20, 2)
    cluster.advance(2)
    assert "not healthy after" not in str(cluster.stack("shop").update)
    cluster.wait_until(lambda: "not healthy after" in str(cluster.stack("shop").update))


def test_update_of_count_fails_if_superseded(shell: Shell, queue: Queue) -> None:
    succeed(shell, f"stack deploy {file(shell)}")
    shell.cluster.agents.script(NAME, Hold(), slot=2)
    assert shell.skep(f"service update --replicas 2 {NAME}") == 5
    assert "scaled to 1 in the meantime" in shell.err


def test_scaling_errors_are_hidden_from_other_deployers(shell: Shell) -> None:
    add_deployer(shell, "bert", "bank")
    succeed(shell, f"stack deploy {file(shell)}")
    cluster = shell.cluster
    cluster.freeze()
    autoscale, sleep = AutoscaleStatus(limit="private"), SleepStatus(wake_blocker="private")
    cluster.put(cluster.service(NAME), autoscale=autoscale, sleep=sleep)
    assert succeed(shell, f"service inspect {NAME}").count('"private"') == 2
    cluster.act_as("bert")
    assert '"private"' not in succeed(shell, f"service inspect {NAME}")
