"""The worker's agent as a process: `python -m skep.worker.main --config agent.json`.

SIGTERM and SIGINT end it and leave tasks running, which the next process adopts. The exit code is 0
after a signal, 1 after an error that a restart may solve, and 2 for an invalid configuration, or a
node that was removed from its cluster.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import os
import platform
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from prometheus_client import REGISTRY

from skep import __version__, telemetry
from skep.domain.address import IMAGES_PORT
from skep.domain.base import SECOND_NS, ClusterId, NodeId, Pairs
from skep.domain.messages.attach import router_folder
from skep.domain.messages.session import NodeDirective
from skep.domain.rows.nodes import BOOT_NOTE, RELEASE_NOTE, NodeDescription, NodeRole
from skep.domain.spec.service import PROCESS
from skep.errors import Fatal, Rejected
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import open_identity
from skep.rpc.datagrams import UdpSockets
from skep.rpc.transport import GrpcTransport
from skep.runtime import quarantine
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, real_env
from skep.runtime.processlog import write_log
from skep.worker.adapters.description import NodeDescriber, StorageWatch
from skep.worker.adapters.engines import Engines, EngineSettings
from skep.worker.adapters.fingerprint import read_fingerprint
from skep.worker.adapters.installation import begin_installation
from skep.worker.adapters.membership import Membership
from skep.worker.adapters.memory import MemoryWatch
from skep.worker.adapters.meter import Meter
from skep.worker.adapters.metrics import (
    AgentMetrics,
    DiskMetrics,
    NodeMetrics,
    Sessions,
    TaskMetrics,
    read_machine,
)
from skep.worker.adapters.pool import PoolKeeper
from skep.worker.adapters.reclaimer import Leftovers, Reclaimer, read_usage
from skep.worker.adapters.recorder import Recorder
from skep.worker.adapters.removals import VolumeRemovals
from skep.worker.adapters.task_ops import TaskJobs, Usages
from skep.worker.adapters.volumes import VolumeWork
from skep.worker.adapters.watchdog import Guards
from skep.worker.agent.actor import AgentConfig
from skep.worker.agent.agent import Agent
from skep.worker.core.agent import AgentCore
from skep.worker.core.diskspace import DEFAULT_DISK_PERCENT
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.docker.adapters.cgroups import UsageReader
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.process.adapters.proc import read_boot_id
from skep.worker.engine.process.adapters.programs import Program, start
from skep.worker.engine.protocol import TaskLeftovers
from skep.worker.images.adapters.node import ImageSettings, NodeImages
from skep.worker.images.adapters.peers import node_links
from skep.worker.images.managers import ManagerCalls
from skep.worker.purge import end_tasks, saved_assignments
from skep.worker.session import manager_addresses
from skep.worker.session.actor import NodeRemoved
from skep.worker.storage.adapters.confined import Confined
from skep.worker.storage.adapters.gluster import MOUNTS, Gluster

log = logging.getLogger("skep.worker")

# No request waits for an agent, and four looks a second were an eighth of an idle one's work.
STALLS_PERIOD_S = 1.0


class ConfigFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """agent.json. `managers` are control addresses, `metrics` is the address of metrics or "".
    `netproxy` is the address of the node's netproxy ("unix:/path"), `plane` its data plane.
    `docker` is the address of the node's Docker engine ("unix:///var/run/docker.sock"), or "" for a
    node without containers. Their files are in `containers_dir`, by default beside the tasks'
    folder. Unused images that this agent has pulled are removed after `image_unused_s`, and
    leftovers while a disk is fuller than `disk_percent`; 0 disables either. `identity` is the
    folder of the node's identity; see `skep.identity.adapters.credentials`. Plain processes run as
    `process_user` unless their service names a user; "" is the agent's own. With `follows_role` the
    agent starts and stops the machine's manager as the node's role changes. `shared_dir` is a
    folder that all nodes share, and that has a folder `volumes`; by default, the storage that the
    cluster provides is mounted beside the agent's folder. Without `confine_storage`, its GlusterFS
    runs as a service of the machine, which other nodes can take over."""

    name: str
    node_id: str
    cluster_id: str
    address: str
    managers: tuple[str, ...]
    data_dir: str
    tasks_dir: str
    metrics: str = ""
    netproxy: str = ""
    plane: str = "relay"
    docker: str = ""
    containers_dir: str = ""
    image_unused_s: Annotated[float, msgspec.Meta(ge=0)] = CleanupPolicy().unused_s
    disk_percent: Annotated[int, msgspec.Meta(ge=0, le=100)] = DEFAULT_DISK_PERCENT
    role: NodeRole = NodeRole.WORKER
    identity: str
    process_user: str = ""
    follows_role: bool = False
    shared_dir: str = ""
    confine_storage: bool = True
    mesh: str = ""  # Without effect. Older files have it.


def main() -> None:
    """Run until a signal arrives."""
    parser = argparse.ArgumentParser(prog="skep-worker", description=__doc__)
    parser.add_argument("--config", required=True, type=Path, help="agent.json")
    parser.add_argument("--launcher", default="", help="the socket of skep-launcher")
    arguments = parser.parse_args()
    write_log()
    try:
        config = msgspec.json.decode(arguments.config.read_bytes(), type=ConfigFile)
        if not config.managers:
            raise Rejected("managers: at least one control address is needed")
        credentials = open_identity(Path(config.identity))
        disk = RealDisk(Path(config.data_dir))
        with asyncio.Runner() as runner:
            code = runner.run(_run(config, disk, credentials, arguments.launcher))
        disk.close()
    except (msgspec.DecodeError, Rejected, Fatal) as error:
        print(f"skep-worker: {arguments.config}: {error}", file=sys.stderr)
        sys.exit(2)
    except OSError as error:
        print(f"skep-worker: {error}", file=sys.stderr)
        sys.exit(1)
    sys.exit(code)


async def _run(config: ConfigFile, disk: RealDisk, credentials: Credentials, launcher: str) -> int:
    stop = asyncio.Event()
    failures: list[BaseException] = []

    def escalated(error: BaseException) -> None:
        failures.append(error)
        stop.set()

    env = real_env(config.name, GrpcTransport((), credentials), disk, UdpSockets())
    engines = Engines(env, _engine_settings(config, launcher))
    managers = ManagerCalls(env, lambda: _managers(disk, config))
    images = _images(env, config, managers, credentials)
    engines.use_images(images)
    own_storage = Path(config.data_dir).parent / "storage"
    pool = PoolKeeper(
        env,
        Gluster(
            NodeId(config.node_id),
            own_storage,
            Path(shared_folder(config)),
            Path(config.identity),
            _create_confined(config, own_storage, launcher),
        ),
        lambda why: agent.fail_sharing(why),
        lambda key: membership.certify_storage(key),
    )
    storage = StorageWatch(env, engines.storage.why_not_ready, pool)
    base = _description(config, (*engines.process.notes, *await images.start()))
    describer = NodeDescriber(env, base, config.netproxy, engines.docker, storage)
    describer.records = (*engines.records, own_storage)
    describer.on_netproxy = engines.network.check
    membership = Membership(
        env, credentials, lambda: _managers(disk, config), follows_role=config.follows_role
    )

    def directed(directive: NodeDirective) -> None:
        membership.directed(directive)
        pool.directed(directive)
        removals.directed(directive)
        images.directed(directive)

    volumes = VolumeWork(env, engines.storage, engines.docker, launcher)
    removals = VolumeRemovals(
        env, volumes.remove, lambda: agent.view.core, lambda deleted: agent.report_volume(deleted)
    )
    usages = _usages(engines)
    reclaimer = _reclaimer(env, config, engines, images, lambda: agent.view.core)
    equipment = replace(
        engines.equipment,
        guard=Guards(Path(config.data_dir)).keep,
        directed=directed,
        install=partial(begin_installation, Path(config.data_dir, "upgrade")),
        volumes=volumes.begin,
        tasks=TaskJobs(env, lambda: agent.tasks, usages, engines.docker).begin,
        images=images.take,
        task_changed=reclaimer.measure_soon,
    )
    agent_config = AgentConfig(
        name=config.name,
        node_id=NodeId(config.node_id),
        cluster_id=ClusterId(config.cluster_id),
        description=await describer.begin(),
        managers=config.managers,
        role=config.role,
        router=router_folder(config.netproxy),
        fingerprint=read_fingerprint(Path(config.data_dir)),
    )
    agent = Agent(env, agent_config, equipment, escalated)
    _serve_metrics(config, credentials, agent, usages, reclaimer)
    telemetry.watch_records(lambda: quarantine.count(describer.records))
    stalls = telemetry.watch_loop(env, STALLS_PERIOD_S)
    _stop_on_signals(stop)
    agent.start()
    if not config.shared_dir:
        env.spawn("storage/pool", agent.run_once_confirmed(pool.run))
    for name, work in (
        ("identity", credentials.follow(env)),
        ("identity/renewal", membership.renew(escalated)),
        ("volumes/removals", removals.run()),
        ("images", agent.run_once_confirmed(images.run)),
        ("memory", MemoryWatch(env, agent).run()),
        ("history", agent.run_once_confirmed(_recorder(env, config, managers, agent, engines).run)),
    ):
        env.spawn(name, work)
    following = describer.follow(agent.describe, reclaimer)
    log.info("worker=%s state=started managers=%s", config.name, ",".join(config.managers))
    _freeze_heap()

    await stop.wait()
    is_removed = any(isinstance(each, NodeRemoved) for each in failures)
    log.info("worker=%s state=stopping tasks=%s", config.name, "end" if is_removed else "run on")
    for each in (stalls, *following):
        each.cancel()
    await agent.stop()
    if is_removed:
        # The cluster has replaced them, and can't reach them any more.
        await end_tasks(engines, saved_assignments(disk, config.cluster_id, config.node_id))
    await images.close()
    await engines.close()
    return _exit_code(config, failures)


def _freeze_heap() -> None:
    """Exclude the objects of the start from garbage collection."""
    gc.collect()
    gc.freeze()


def _stop_on_signals(stop: asyncio.Event) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)


def _images(
    env: Env, config: ConfigFile, managers: ManagerCalls, credentials: Credentials
) -> NodeImages:
    """The cluster's own images on this node."""
    settings = ImageSettings(
        folder=str(Path(config.data_dir).parent / "images"),
        host=config.address,
        port=IMAGES_PORT,
        engine=config.docker,
    )
    return NodeImages(env, settings, managers, node_links(credentials))


def _reclaimer(
    env: Env,
    config: ConfigFile,
    engines: Engines,
    images: NodeImages,
    core: Callable[[], AgentCore | None],
) -> Reclaimer:
    """Monitors the node's disks, and removes leftovers under pressure."""
    tasks: dict[str, TaskLeftovers] = {PROCESS: engines.process.leftovers}
    cleaner = None if engines.docker is None else engines.docker.cleaner
    if engines.docker is not None:
        tasks[engines.docker.name] = engines.docker.leftovers
    holders = () if cleaner is None else (images, cleaner)
    leftovers = Leftovers(tuple(map(str, engines.records)), tasks, core, holders)
    measure = partial(Work(env, "disk", 1).in_thread, read_usage)
    reclaimer = Reclaimer(env, leftovers, measure, config.disk_percent)
    if cleaner is not None:
        cleaner.on_disk_full = lambda paths: reclaimer.note_out_of_space(
            (*paths, *images.data_paths)
        )
    return reclaimer


def _recorder(
    env: Env, config: ConfigFile, managers: ManagerCalls, agent: Agent, engines: Engines
) -> Recorder:
    """Takes readings for the history."""
    folder, traffic = Path(config.tasks_dir), engines.network.traffic
    meter = Meter(env, lambda: agent.tasks, partial(_usages, engines), folder, traffic)
    return Recorder(env, managers, meter.read)


def _usages(engines: Engines, read: kernelfiles.Read = kernelfiles.read) -> Usages:
    usages = {PROCESS: Sessions().usage}
    if engines.docker is not None:
        usages[engines.docker.name] = UsageReader(read).read
    return usages


def _serve_metrics(
    config: ConfigFile, credentials: Credentials, agent: Agent, usages: Usages, reclaimer: Reclaimer
) -> None:
    REGISTRY.register(AgentMetrics(agent))
    REGISTRY.register(NodeMetrics(partial(read_machine, Path(config.data_dir))))
    REGISTRY.register(DiskMetrics(reclaimer))
    REGISTRY.register(TaskMetrics(agent, usages))
    telemetry.serve(config.metrics, credentials)
    telemetry.watch_certificate(credentials)
    telemetry.watch_gc()


def _exit_code(config: ConfigFile, failures: list[BaseException]) -> int:
    for failure in failures:
        if isinstance(failure, NodeRemoved):
            again = "to have this machine join again: skep leave, then skep join"
            print(f"skep-worker: {failure}; {again}", file=sys.stderr)
            return 2
        log.error("worker=%s state=failed why=%s", config.name, failure)
    return 1 if failures else 0


def _managers(disk: RealDisk, config: ConfigFile) -> tuple[str, ...]:
    """The addresses that the cluster reported last, then the configured ones."""
    reported = manager_addresses.load(disk, ClusterId(config.cluster_id))
    return tuple(dict.fromkeys((*reported, *config.managers)))


def _create_confined(config: ConfigFile, directory: Path, launcher: str) -> Confined | None:
    if not config.confine_storage:
        return None
    return Confined(directory, lambda argv, files: start(launcher, Program(argv=argv), files))


def shared_folder(config: ConfigFile) -> str:
    """Where shared volumes are. What the cluster provides is mounted where nothing is ever deleted
    as a whole: the files would go with it."""
    return config.shared_dir or str(MOUNTS / config.node_id)


def _engine_settings(config: ConfigFile, launcher: str) -> EngineSettings:
    return EngineSettings(
        node_id=config.node_id,
        cluster_id=config.cluster_id,
        tasks=config.tasks_dir,
        containers=config.containers_dir,
        netproxy=config.netproxy,
        plane=config.plane,
        docker=config.docker,
        process_user=config.process_user,
        cleanup=CleanupPolicy(unused_s=config.image_unused_s),
        shared=shared_folder(config),
        launcher=launcher,
    )


def _description(config: ConfigFile, notes: Pairs) -> NodeDescription:
    """The node's description, without what its netproxy and its Docker engine add."""
    return NodeDescription(
        hostname=config.name,
        address=config.address,
        os=platform.system().lower(),
        arch=platform.machine(),
        cpu_nano=len(os.sched_getaffinity(0)) * SECOND_NS,
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        engines=(PROCESS,),
        notes=((RELEASE_NOTE, __version__), (BOOT_NOTE, read_boot_id()), *notes),
        plane=config.plane,
    )


if __name__ == "__main__":
    main()
