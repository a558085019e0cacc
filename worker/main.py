"""Run the worker agent: `python -m skep.worker.main --config agent.json`.

On SIGTERM or SIGINT the agent exits and leaves its tasks running for the next agent to adopt. The
exit code is 0 after a signal, 1 after an error that a restart may fix, and 2 if the configuration
is invalid or the node was removed from its cluster.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import os
import platform
import shutil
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
from skep.domain.compatibility import EarlierRelease
from skep.domain.mesh import MeshLocation
from skep.domain.messages.attach import router_directory
from skep.domain.messages.paths import PROBE_ATTRIBUTE
from skep.domain.messages.session import NodeDirective
from skep.domain.project import PROJECT_ATTRIBUTE, UNPRIVILEGED
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    RELEASE_ATTRIBUTE,
    NodeDescription,
    NodeRole,
)
from skep.domain.rows.outages import NETPROXY
from skep.domain.spec.service import PROCESS
from skep.errors import Fatal, Rejected
from skep.identity.adapters.credentials import Credentials, check_identity_release
from skep.identity.adapters.tls import open_identity
from skep.rpc.datagrams import UdpSockets
from skep.rpc.transport import GrpcTransport
from skep.runtime import malloc, quarantine
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, real_env
from skep.runtime.memlock import lock_code
from skep.runtime.pressure import DEFAULT_DISK_PERCENT
from skep.runtime.processlog import configure_logging
from skep.runtime.shutdown import run_daemon, stop_on_signals
from skep.worker.adapters.description import NodeDescriber, StorageMonitor
from skep.worker.adapters.engines import Engines, EngineSettings
from skep.worker.adapters.fingerprint import read_fingerprint
from skep.worker.adapters.installation import start_installation
from skep.worker.adapters.membership import Membership
from skep.worker.adapters.memory import OomMonitor
from skep.worker.adapters.meter import CpuMeter, Meter
from skep.worker.adapters.metrics import (
    AgentMetrics,
    DiskMetrics,
    NodeMetrics,
    SessionUsageReader,
    TaskMetrics,
    read_host_stats,
)
from skep.worker.adapters.pool import PoolReconciler
from skep.worker.adapters.reboot import Rebooter, owns_machine, reboot_with_systemd
from skep.worker.adapters.reclaimer import Leftovers, Reclaimer, read_usage
from skep.worker.adapters.recorder import Recorder
from skep.worker.adapters.reopening import keep_files_open
from skep.worker.adapters.task_ops import Attacher, TaskOperations, Usages
from skep.worker.adapters.watchdog import FencingWatchdogs
from skep.worker.agent.actor import AgentConfig
from skep.worker.agent.agent import Agent
from skep.worker.core.agent import AgentCore
from skep.worker.engine.adapters import kernelfiles
from skep.worker.engine.adapters.procfs import read_boot_id
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters.cgroups import UsageReader
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.process.adapters.host import can_mount
from skep.worker.engine.process.adapters.programs import Program, start
from skep.worker.engine.protocol import TaskLeftovers
from skep.worker.images.adapters.node import ImageSettings, NodeImages
from skep.worker.images.adapters.peers import node_links
from skep.worker.images.managers import ManagerClient
from skep.worker.purge import purge_node
from skep.worker.requests.metrics import MetricsReader
from skep.worker.session import manager_addresses
from skep.worker.session.actor import NodeRemoved
from skep.worker.storage.adapters.confined import ConfinedGluster
from skep.worker.storage.adapters.gluster import MOUNTS, Gluster
from skep.worker.volumes.adapters.backups.store_jobs import StoreJobs
from skep.worker.volumes.adapters.operations import VolumeOperations
from skep.worker.volumes.runner import VolumeRemovals

log = logging.getLogger("skep.worker")

# Stall detection is not urgent, because no request blocks on an agent. Checking four times per
# second accounted for an eighth of an idle agent's CPU usage.
STALLS_PERIOD_S = 1.0


class ConfigFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of agent.json."""

    name: str
    node_id: str
    cluster_id: str
    address: str
    managers: tuple[str, ...]
    """Control addresses of the managers."""
    data_dir: str
    tasks_dir: str
    metrics: str = ""
    """Listen address for metrics, or "" to disable them."""
    netproxy: str = ""
    """Address of the node's netproxy ("unix:/path")."""
    plane: str = "relay"
    """The netproxy's data plane."""
    docker: str = ""
    """Address of the Docker engine ("unix:///var/run/docker.sock"), or "" for a node without
    containers.
    """
    containers_dir: str = ""
    """Directory for containers' files. Defaults to a sibling of `tasks_dir`."""
    image_unused_s: Annotated[float, msgspec.Meta(ge=0)] = CleanupPolicy().unused_s
    """How long to retain unused images pulled by this agent. If 0, they are not removed based on
    age.
    """
    disk_percent: Annotated[int, msgspec.Meta(ge=0, le=100)] = DEFAULT_DISK_PERCENT
    """Disk usage percentage above which unused data is removed. 0 disables this cleanup."""
    role: NodeRole = NodeRole.WORKER
    identity: str
    """Directory that holds the node's identity; see `skep.identity.adapters.credentials`."""
    process_user: str = ""
    """Default user for process tasks whose service does not specify one. "" means the agent's
    user.
    """
    follows_role: bool = False
    """Whether the agent starts and stops the local manager when the node's role changes."""
    shared_dir: str = ""
    """Directory that all nodes share, with a `volumes` subdirectory. Defaults to the mount point of
    the built-in storage.
    """
    confine_storage: bool = True
    """Whether GlusterFS runs in a sandbox. If not, it runs as a host service that other nodes can
    take over.
    """
    mesh_location: MeshLocation | None = None
    """How other nodes reach this node. Present exactly if the cluster is a mesh."""


def main() -> None:
    """Run until a signal arrives."""
    parser = argparse.ArgumentParser(prog="skep-worker", description=__doc__)
    parser.add_argument("--config", required=True, type=Path, help="agent.json")
    parser.add_argument("--launcher", default="", help="socket of skep-launcher")
    arguments = parser.parse_args()
    configure_logging()
    malloc.configure()
    try:
        config = msgspec.json.decode(arguments.config.read_bytes(), type=ConfigFile)
        check_identity_release(Path(config.identity))
        if not config.managers:
            raise Rejected("managers: at least one control address is required")
        credentials = open_identity(Path(config.identity))
        disk = RealDisk(Path(config.data_dir))
        may_reboot = config.follows_role and owns_machine(arguments.config)
        code = run_daemon(
            asyncio.Runner(), _run(config, disk, credentials, arguments.launcher, may_reboot)
        )
        disk.close()
    except (msgspec.DecodeError, Rejected, Fatal) as error:
        print(f"skep-worker: {arguments.config}: {error}", file=sys.stderr)
        sys.exit(2)
    except OSError as error:
        print(f"skep-worker: {error}", file=sys.stderr)
        sys.exit(1)
    sys.exit(code)


async def _run(
    config: ConfigFile, disk: RealDisk, credentials: Credentials, launcher: str, may_reboot: bool
) -> int:
    stop = asyncio.Event()
    failures: list[BaseException] = []

    def on_escalate(error: BaseException) -> None:
        failures.append(error)
        stop.set()

    env = real_env(config.name, GrpcTransport((), credentials), disk, UdpSockets())
    engines = Engines(env, _engine_settings(config, launcher))
    managers = ManagerClient(env, lambda: _managers(disk, config))
    images = _create_images(env, config, managers, credentials)
    engines.use_images(images)
    storage_dir = Path(config.data_dir).parent / "storage"
    pool = PoolReconciler(
        env,
        Gluster(
            NodeId(config.node_id),
            storage_dir,
            Path(shared_directory(config)),
            Path(config.identity),
            _create_confined(config, storage_dir, launcher),
        ),
        lambda reason: agent.fail_shared_volume_tasks(reason),
        lambda key: membership.certify_storage(key),
    )
    storage = StorageMonitor(env, engines.storage.why_not_ready, pool)
    base = _description(config, (*engines.process.notes, *await images.start()))
    describer = NodeDescriber(env, base, config.netproxy, engines.docker, storage, config.managers)
    describer.records = (*engines.records, storage_dir)
    describer.on_netproxy = engines.network.check
    membership = Membership(
        env, credentials, lambda: _managers(disk, config), follows_role=config.follows_role
    )
    rebooter = _create_rebooter(env, describer, may_reboot)

    def on_directive(directive: NodeDirective) -> None:
        for component in (membership, pool, removals, images, rebooter, agent.copies):
            component.apply_directive(directive)

    volumes = VolumeOperations(
        env, engines.storage, engines.runtime.engines, launcher, images.streams
    )
    removals = VolumeRemovals(
        env,
        lambda volume: agent.jobs.remove(volumes.remove, volume, volumes.remove_retained),
        lambda: agent.view.core,
        lambda deleted: agent.report_volume(deleted),
    )
    usages = _usages(engines)
    reclaimer = _create_reclaimer(env, config, engines, images, lambda: agent.view.core)
    operations = TaskOperations(
        env,
        lambda: agent.tasks,
        usages,
        engines.docker,
        Attacher(engines.process, lambda task_id, why: agent.fail_task(task_id, why)),
    )
    runtime = replace(
        engines.runtime,
        ensure_watchdogs=FencingWatchdogs(Path(config.data_dir)).reconcile,
        on_directive=on_directive,
        install=partial(start_installation, Path(config.data_dir, "upgrade")),
        volumes=volumes.start,
        store=StoreJobs(env, images.streams, storage_dir.with_name("backups")).start,
        tasks=operations.start,
        queues=operations.read_queue,
        images=images.receive_push,
        read_metrics=MetricsReader(
            env,
            lambda: agent.tasks,
            CpuMeter(env, _usages(engines)).read,
            engines.network.router_counters,
        ).read,
        on_task_change=reclaimer.measure_soon,
    )
    agent_config = AgentConfig(
        name=config.name,
        node_id=NodeId(config.node_id),
        cluster_id=ClusterId(config.cluster_id),
        description=await describer.describe(),
        managers=config.managers,
        role=config.role,
        router=router_directory(config.netproxy),
        fingerprint=read_fingerprint(Path(config.data_dir)),
    )
    agent = Agent(env, agent_config, runtime, on_escalate)
    _connect_logs(agent, engines, reclaimer)
    _serve_metrics(config, credentials, agent, usages, reclaimer)
    telemetry.watch_records(lambda: quarantine.count(describer.records))
    stalls = telemetry.watch_loop(env, STALLS_PERIOD_S)
    stop_on_signals(stop.set)
    agent.start()
    _start_storage(env, config, agent, pool, launcher)
    for name, work in (
        ("identity", credentials.watch(env)),
        ("identity/renewal", membership.renew(on_escalate)),
        ("volumes/removals", removals.run()),
        ("images", agent.run_once_confirmed(images.run)),
        ("memory", OomMonitor(env, agent).run()),
        (
            "history",
            agent.run_once_confirmed(_create_recorder(env, config, managers, agent, engines).run),
        ),
    ):
        env.spawn(name, work)
    watchers = describer.watch(
        agent.update_description, reclaimer, partial(agent.outages.record, NETPROXY)
    )
    log.info("worker=%s state=started managers=%s", config.name, ",".join(config.managers))
    _settle_memory()

    await stop.wait()
    is_removed = any(isinstance(error, NodeRemoved) for error in failures)
    log.info("worker=%s state=stopping tasks=%s", config.name, "end" if is_removed else "continue")
    for task in (stalls, *watchers):
        task.cancel()
    await agent.stop()
    if is_removed:
        # The cluster has replaced these tasks and can no longer reach them.
        await purge_node(engines, disk, config.cluster_id, config.node_id)
    await images.close()
    await engines.close()
    return _exit_code(config, failures)


def _connect_logs(agent: Agent, engines: Engines, reclaimer: Reclaimer) -> None:
    """Connect the agent to the other components that delete logs."""
    engines.save_logs_with(agent.log_capture.save_now)
    reclaimer.log_capture = agent.log_capture


def _settle_memory() -> None:
    """Lock the code in memory, and exclude objects created at startup from garbage collection."""
    lock_code()
    gc.collect()
    gc.freeze()


def _create_rebooter(env: Env, describer: NodeDescriber, may_reboot: bool) -> Rebooter:
    reboot = reboot_with_systemd if may_reboot else None
    rebooter = Rebooter(env, read_boot_id(), reboot, describer.set_reboot_attributes)
    describer.set_reboot_attributes(rebooter.attributes)
    return rebooter


def _create_images(
    env: Env, config: ConfigFile, managers: ManagerClient, credentials: Credentials
) -> NodeImages:
    """Create the node's image store."""
    settings = ImageSettings(
        directory=str(Path(config.data_dir).parent / "images"),
        # In a mesh, peers connect to the ingress address, which is assigned later.
        host=config.address if config.mesh_location is None else "0.0.0.0",
        port=IMAGES_PORT,
        engine=config.docker,
    )
    return NodeImages(env, settings, managers, node_links(credentials))


def _create_reclaimer(
    env: Env,
    config: ConfigFile,
    engines: Engines,
    images: NodeImages,
    core: Callable[[], AgentCore | None],
) -> Reclaimer:
    """Create the reclaimer, which monitors the node's disks and frees space under pressure."""
    tasks: dict[str, TaskLeftovers] = {PROCESS: engines.process.leftovers}
    cleaner = None if engines.docker is None else engines.docker.cleaner
    if engines.docker is not None:
        tasks[engines.docker.name] = engines.docker.leftovers
    holders = () if cleaner is None else (images, cleaner)
    leftovers = Leftovers(tuple(map(str, engines.records)), tasks, core, holders)
    measure = partial(BackgroundWork(env, "disk", 1).in_thread, read_usage)
    reclaimer = Reclaimer(env, leftovers, measure, config.disk_percent)
    if cleaner is not None:
        cleaner.on_disk_full = lambda paths: reclaimer.note_out_of_space(
            (*paths, *images.data_paths)
        )
    return reclaimer


def _create_recorder(
    env: Env, config: ConfigFile, managers: ManagerClient, agent: Agent, engines: Engines
) -> Recorder:
    """Create the recorder, which samples resource usage for the time-series store."""
    directory, traffic = Path(config.tasks_dir), engines.network.traffic
    meter = Meter(env, lambda: agent.tasks, partial(_usages, engines), directory, traffic)
    return Recorder(env, managers, meter.read)


def _usages(engines: Engines, read: kernelfiles.Read = kernelfiles.read) -> Usages:
    usages = {PROCESS: SessionUsageReader().usage}
    if engines.docker is not None:
        reader = UsageReader(read, engines.docker.groups.has_joined_network)
        usages[engines.docker.name] = reader.read
    return usages


def _serve_metrics(
    config: ConfigFile, credentials: Credentials, agent: Agent, usages: Usages, reclaimer: Reclaimer
) -> None:
    REGISTRY.register(AgentMetrics(agent))
    REGISTRY.register(NodeMetrics(partial(read_host_stats, Path(config.data_dir))))
    REGISTRY.register(DiskMetrics(reclaimer))
    REGISTRY.register(TaskMetrics(agent, usages))
    telemetry.serve(config.metrics, credentials)
    telemetry.watch_certificate(credentials)
    telemetry.watch_gc()


def _exit_code(config: ConfigFile, failures: list[BaseException]) -> int:
    for failure in failures:
        if isinstance(failure, NodeRemoved):
            hint = "to rejoin the cluster, run 'skep leave' and then 'skep join'"
            print(f"skep-worker: {failure}; {hint}", file=sys.stderr)
            return 2
        log.error("worker=%s state=failed why=%s", config.name, failure)
        if isinstance(failure, EarlierRelease):
            return 2
    return 1 if failures else 0


def _managers(disk: RealDisk, config: ConfigFile) -> tuple[str, ...]:
    """Return the last known manager addresses, followed by the configured addresses."""
    reported = manager_addresses.load(disk, ClusterId(config.cluster_id))
    return tuple(dict.fromkeys((*reported, *config.managers)))


def _start_storage(
    env: Env, config: ConfigFile, agent: Agent, pool: PoolReconciler, launcher: str
) -> None:
    """Maintain the built-in storage, unless the node has another shared file system."""
    if not config.shared_dir:
        env.spawn("storage/pool", agent.run_once_confirmed(pool.run))
        env.spawn("storage/files", keep_files_open(env, Path(shared_directory(config)), launcher))


def _create_confined(config: ConfigFile, directory: Path, launcher: str) -> ConfinedGluster | None:
    if not config.confine_storage:
        return None
    return ConfinedGluster(
        directory, lambda argv, files: start(launcher, Program(argv=argv), files)
    )


def shared_directory(config: ConfigFile) -> str:
    """Return the directory that holds shared volumes.

    The built-in storage is never mounted under a directory that Skep deletes recursively, because
    that would also delete the volumes' data.
    """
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
        shared=shared_directory(config),
        launcher=launcher,
        disk_percent=config.disk_percent,
    )


def _description(config: ConfigFile, notes: Pairs) -> NodeDescription:
    """Return the base node description, without the netproxy and Docker engine attributes."""
    probing = ((PROBE_ATTRIBUTE, "supported"),) if config.docker else ()
    seeding = () if can_mount() else ((PROJECT_ATTRIBUTE, UNPRIVILEGED),)
    return NodeDescription(
        hostname=config.name,
        address=config.address,
        os=platform.system().lower(),
        arch=platform.machine(),
        cpu_nano=len(os.sched_getaffinity(0)) * SECOND_NS,
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        disk_bytes=shutil.disk_usage(config.tasks_dir).total,
        engines=(PROCESS,),
        attributes=(
            (RELEASE_ATTRIBUTE, __version__),
            (BOOT_ATTRIBUTE, read_boot_id()),
            *probing,
            *seeding,
            *notes,
        ),
        plane=config.plane,
        mesh=config.mesh_location,
    )


if __name__ == "__main__":
    main()
