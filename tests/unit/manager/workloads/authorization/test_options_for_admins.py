"""Tests for admin-only options and labels, at the transaction level."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, VolumeId, pairs, replace
from skep.domain.messages.control import (
    DeployStackRequest,
    RemoveRequest,
    RollbackServiceRequest,
    UpdateClusterRequest,
)
from skep.domain.messages.files import CreateSecretRequest, CreateVolumeRequest
from skep.domain.options.option import Option
from skep.domain.options.service import SERVICE, iter_admin_only_settings
from skep.domain.options.types import TEXT
from skep.domain.rows.objects import Cluster, ProcessPolicy, Volume
from skep.domain.spec.container import BlockLimit, ContainerSpec, Device, Ulimit
from skep.domain.spec.service import (
    HttpRoute,
    NetworkSpec,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.errors import CallError
from skep.manager.api.control.core.services import (
    rollback_service,
    update_service,
)
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.nodes.core.cluster import update_cluster
from skep.manager.workloads.resources.core.files import (
    create_secret,
    remove_secret,
)
from skep.manager.workloads.resources.core.volumes import create_volume
from tests.unit.manager.api.control.deployers import (
    ANNA,
    EVERYWHERE,
    World,
    deployment,
    spec,
    update_request,
)
from tests.unit.manager.build import task

ADMIN_ONLY_CASES: list[tuple[dict[str, Any], str]] = [
    ({"mounts": (Mount(kind=MountKind.BIND, source="/", target="/host"),)}, "the host path /"),
    (
        {"mounts": (Mount(kind=MountKind.BIND, source="/var/run/docker.sock", target="/s"),)},
        "the host path /var/run/docker.sock",
    ),
    (
        {
            "mounts": (
                Mount(
                    kind=MountKind.VOLUME,
                    source="v",
                    target="/v",
                    driver_options=(("device", "/etc"), ("o", "bind"), ("type", "none")),
                ),
            )
        },
        "a host directory or disk",
    ),
    (
        {
            "mounts": (
                Mount(
                    kind=MountKind.VOLUME,
                    source="v",
                    target="/v",
                    driver_options=(
                        ("device", "/etc"),
                        ("o", "addr=10.0.0.1,bind"),
                        ("type", "nfs"),
                    ),
                ),
            )
        },
        "a host directory or disk",
    ),
    (
        {
            "mounts": (
                Mount(
                    kind=MountKind.VOLUME,
                    source="v",
                    target="/v",
                    driver_options=(
                        ("device", ":/x"),
                        ("o", "{{.Service.Labels.options}}"),
                        ("type", "nfs"),
                    ),
                ),
            )
        },
        "a volume whose options depend on templates",
    ),
    (
        {"mounts": (Mount(kind=MountKind.VOLUME, source="v", target="/v", driver="plugin"),)},
        "the volume driver 'plugin'",
    ),
    (
        {"mounts": (Mount(kind=MountKind.TMPFS, target="/t", driver_options=(("dev", ""),)),)},
        "the mount options dev",
    ),
    ({"stop_grace_ns": 25 * 3600 * SECOND_NS}, "a stop timeout of more than a day"),
    ({"drain_timeout_ns": 25 * 3600 * SECOND_NS}, "a stop timeout of more than a day"),
    *(
        ({"container": ContainerSpec(**values)}, expected)
        for values, expected in (
            ({"runtime": "other", "network_mode": "none"}, "the option 'runtime'"),
            ({"is_privileged": True}, "the option 'privileged'"),
            ({"pid": "host"}, "container.pid: "),
            ({"uts": "host"}, "the option 'uts'"),
            ({"userns_mode": "host"}, "the option 'userns_mode'"),
            ({"ipc": "host"}, "container.ipc: "),
            ({"cgroupns_mode": "host"}, "container.cgroupns_mode: "),
            ({"network_mode": "host"}, "container.network_mode: "),
            ({"network_mode": "bridge"}, "the engine's default bridge"),
            ({"cgroup_parent": "/system.slice"}, "the option 'cgroup_parent'"),
            ({"annotations": (("run.oci.keep_original_groups", "1"),)}, "annotations"),
            ({"cap_add": ("SYS_ADMIN",)}, "the capability SYS_ADMIN"),
            ({"cap_add": ("SYS_NICE",)}, "the capability SYS_NICE"),
            ({"cap_add": ("ALL",)}, "the capability ALL"),
            ({"security_opt": ("apparmor=unconfined",)}, "apparmor"),
            ({"devices": (Device(source="/dev/sda"),)}, "the option 'devices'"),
            ({"device_cgroup_rules": ("a *:* rwm",)}, "the option 'device_cgroup_rules'"),
            ({"ulimits": (Ulimit(name="rtprio", soft=99, hard=99),)}, "the ulimit 'rtprio'"),
            ({"oom_score_adj": -1}, "a negative OOM score adjustment"),
            ({"is_oom_kill_disabled": True}, "the option 'oom_kill_disable'"),
            ({"cpu_realtime_period": 1000}, "the option 'cpu_rt_period'"),
            ({"cpu_realtime_runtime": 900}, "the option 'cpu_rt_runtime'"),
            ({"cpu_shares": 1025}, "more than 1024 CPU shares"),
            ({"block_weight": 501}, "a block I/O weight above 500"),
            (
                {"block_limits": (BlockLimit(kind="weight_device", path="/dev/a", rate=501),)},
                "a block I/O weight above 500",
            ),
            ({"storage_options": (("size", "1T"),)}, "the option 'storage_opt'"),
            (
                {"log_driver": "gelf", "log_options": (("gelf-address", "udp://127.0.0.1:1"),)},
                "the log driver 'gelf'",
            ),
            (
                {"log_driver": "json-file", "log_options": (("path", "x"),)},
                "the log option 'path'",
            ),
        )
    ),
]


LABELS = {
    "http.middlewares.a.forwardauth.address": "http://auth",
    "http.middlewares.a.plugin.x.y": "1",
    "http.middlewares.a.retry.attempts": "9",
    "http.middlewares.a.basicauth.users": "a:$apr1$x,b:$2y$13$x",
    "http.middlewares.a.errors.service": "a",
    "HTTP.Middlewares.a.BasicAuth.UsersFile": "/x",
    "http.middlewares.a.ratelimit.redis.endpoints": "x:1",
    "http.middlewares.a.unheard-of": "1",
    "http.middlewares.a.chain.middlewares": "a,b@file",
    "http.routers.a.middlewares": "a@internal",
    "http.routers.a.service": "a@file",
    "http.routers.a.unheard-of": "1",
    "http.services.a.loadbalancer.server.url": "http://x",
    "http.services.a.loadbalancer.server.scheme": "other",
    "http.services.a.loadbalancer.serverstransport": "x",
}


@pytest.mark.slow
@pytest.mark.parametrize("label", LABELS)
def test_labels_that_redirect_the_ingress_router_are_admin_only(label: str) -> None:
    world = World()
    service = replace(spec("shop_web"), labels=((f"traefik.{label}", LABELS[label]),))
    assert f"the label 'traefik.{label}'" in world.expect_denied(
        deploy_stack, deployment("shop", service)
    )


def test_deployer_cannot_claim_host_of_another_stack() -> None:
    world = World()

    def routed_service(name: str, host: str, **labels: str) -> ServiceSpec:
        router_labels = {f"traefik.http.routers.a.{field}": text for field, text in labels.items()}
        return replace(spec(name), routes=(HttpRoute(host=host),), labels=pairs(router_labels))

    world.update(routed_service("bank_web", "bank.org"))
    world.as_user(deploy_stack, deployment("shop", routed_service("shop_web", "shop.org")))
    for conflicting in (
        routed_service("shop_web", "bank.org"),
        routed_service(
            "shop_web", "shop.org", rule="Host(`shop.org`) || Host(`Bank.org`) && Path(`/a`)"
        ),
        # This one only requests a certificate.
        routed_service(
            "shop_web",
            "shop.org",
            **{"rule": "Host(`shop.org`)", "tls.domains[0].main": "bank.org"},
        ),
    ):
        message = world.expect_denied(deploy_stack, deployment("shop", conflicting))
        assert "the host bank.org, which is in use by service 'bank_web' of stack 'bank'" in message
        world.as_user(deploy_stack, deployment("shop", conflicting), EVERYWHERE)
        # A host that a more privileged user shared with the service can be kept.
        world.as_user(deploy_stack, deployment("shop", replace(conflicting, replicas=2)))
        world.as_user(deploy_stack, deployment("shop", routed_service("shop_web", "shop.org")))
    for rule in (
        "PathPrefix(`/`)",
        'Host("bank\\.org")',
        "HostRegexp(`.+`)",
        "!Host(`shop.org`)",
        "nonsense",
    ):
        request = deployment(
            "shop", routed_service("shop_web", "shop.org", rule=rule, priority="9")
        )
        assert "matches all hosts" in world.expect_denied(deploy_stack, request)


def test_ingress_certificate_requires_access_to_all_stacks() -> None:
    world = World()
    secret = SecretSpec(name="shop_tls", data=b"x", labels=(("skep.ingress.host", "bank.org"),))
    request = CreateSecretRequest(request_id="r", spec=secret, stack="shop")
    assert "has the label 'skep.ingress.host'" in world.expect_denied(create_secret, request)
    world.as_user(create_secret, request, EVERYWHERE)


@pytest.mark.parametrize(
    "secret",
    [
        SecretSpec(name="any", data=b"x", labels=(("skep.ingress.host", "a.org,*.a.org"),)),
        SecretSpec(name="ingress-account", data=b"x"),
    ],
    ids=["certificate", "account"],
)
def test_keys_for_a_whole_domain_are_admin_only(secret: SecretSpec) -> None:
    world, create = World(), CreateSecretRequest(request_id="r", spec=secret)
    world.expect_denied(create_secret, create, EVERYWHERE)
    world.transact(lambda tx: world.call(create_secret, tx, create))
    mount = spec("shop_web", secrets=(FileReference(name=secret.name, target="key"),))
    variable = spec("shop_web", env=(("KEY", f'{{{{secret "{secret.name}"}}}}'),))
    for mutation, request in (
        (update_service, update_request(mount)),
        (update_service, update_request(variable)),
        (deploy_stack, deployment("shop", mount)),
        (remove_secret, RemoveRequest(request_id="r", ref=secret.name)),
    ):
        assert f"secret {secret.name!r}" in world.expect_denied(mutation, request, EVERYWHERE)


def test_fields_of_other_specs_are_reviewed_as_safe() -> None:
    """Deployers can write these specs too. Review a new field for safety before listing it here."""
    reviewed = {
        NetworkSpec: "name driver subnet gateway is_internal is_attachable is_encrypted "
        "labels options",
        # An allowance for previews never exceeds the permissions of the user who deploys one.
        StackSpec: "name services networks preserve_replicas dependencies preview_allow omitted "
        # Ignored unless an admin deploys: see `PathProber`.
        "created_paths "
        # External volumes only add a check, and are kept when the stack is removed.
        "external_volumes watch_ns local_paths implied",
        ConfigSpec: "name data labels is_template",
        # Only labels can be unsafe: see `test_ingress_certificate_requires_access_to_all_stacks`.
        SecretSpec: "name data labels is_template",
        # The driver and its options are validated like a mount's.
        CreateVolumeRequest: "request_id name driver driver_options labels",
    }
    assert {kind: " ".join(kind.__struct_fields__) for kind in reviewed} == reviewed


def test_every_restricted_option_has_a_test_case() -> None:
    """Guards against oversights: a new option is either admin-only or known to these tests."""
    harmless = Option("", TEXT).allow_deployers()
    restricted = {item.field for item in SERVICE if item.reserved != harmless.reserved}
    specs = [spec("web", **run) for run, _ in ADMIN_ONLY_CASES]
    specs += [replace(spec("web"), labels=((f"traefik.{key}", LABELS[key]),)) for key in LABELS]
    covered = [path for item in specs for path, _ in iter_admin_only_settings(item)]
    assert [name for name in restricted if not any(path.startswith(name) for path in covered)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "expected"), ADMIN_ONLY_CASES, ids=[expected for _, expected in ADMIN_ONLY_CASES]
)
def test_options_that_grant_node_access_are_admin_only(run: dict[str, Any], expected: str) -> None:
    world = World()
    request = deployment("shop", replace(spec("shop_web", **run), replicas=2))
    message = world.expect_denied(deploy_stack, request, EVERYWHERE)
    assert expected in message
    assert "spec.task.run." in message
    world.transact(lambda tx: deploy_stack(tx, request, world.new_id))
    scaled = replace(world.service("shop_web").spec, replicas=3)
    assert "read-only" in world.expect_denied(update_service, update_request(scaled), EVERYWHERE)
    row = replace(task(), service_id=world.service("shop_web").id, revision=1)
    row = replace(row, revision=world.service("shop_web").task_revision)
    with pytest.raises(CallError, match="read-only"):
        permissions.check_exec(world.tables, EVERYWHERE, row)


def test_deployer_can_deploy_unprivileged_container() -> None:
    world = World()
    mounts = (
        Mount(kind=MountKind.VOLUME, source="shop_v", target="/v"),
        Mount(kind=MountKind.TMPFS, target="/t"),
        Mount(
            kind=MountKind.VOLUME,
            source="shop_n",
            target="/n",
            driver_options=(("device", ":/x"), ("o", "addr=10.0.0.1,rw"), ("type", "nfs")),
        ),
    )
    container = ContainerSpec(
        cap_add=("NET_BIND_SERVICE", "CAP_IPC_LOCK"), security_opt=("no-new-privileges:true",)
    )
    run = {"mounts": mounts, "container": container}
    labels = {
        "traefik.enable": "true",
        "traefik.http.routers.a.middlewares": "auth@docker, https-redirect",
        "traefik.http.routers.a.tls.certresolver": "le",
        "traefik.http.routers.dashboard.service": "api@internal",
        "traefik.http.services.a.loadBalancer.sticky.cookie.httpOnly": "true",
        "traefik.http.services.a.loadbalancer.server.port": "80",
        "traefik.http.middlewares.auth.basicauth.users": "x:y",
        "traefik.http.middlewares.https-redirect.redirectscheme.permanent": "true",
        "traefik.docker.network": "traefik-public",
        "com.example.team": "shop",
    }
    service = replace(spec("shop_web", **run), labels=pairs(labels))
    world.as_user(deploy_stack, deployment("shop", service))


@pytest.mark.parametrize(
    "option", ["bind=", "RBind", "remount", "X-mount.mkdir", "loop=/dev/loop0"]
)
def test_options_interpreted_by_mount_are_admin_only(option: str) -> None:
    """`mount -t nfs -o bind= /etc` would mount a directory of the node."""
    options = (("device", "/etc"), ("o", f"rw, {option}"), ("type", "nfs"))
    mount = Mount(kind=MountKind.VOLUME, source="v", target="/v", driver_options=options)
    request = deployment("shop", spec("shop_web", mounts=(mount,)))
    assert "a host directory or disk" in World().expect_denied(deploy_stack, request)


def test_deployer_process_must_run_as_nobody() -> None:
    world = World()

    def process(user: str, network: str = "") -> DeployStackRequest:
        container = ContainerSpec(network_mode=network)
        run = RunSpec(command=("serve",), user=user, container=container)
        return deployment("shop", ServiceSpec(name="shop_job", task=TaskSpec(run=run)))

    for user in ("", "root", "0", "skep", "nobody:root"):
        assert "a process without a container" in world.expect_denied(deploy_stack, process(user))
    assert "a host namespace" in world.expect_denied(deploy_stack, process("nobody", "host"))
    world.as_user(deploy_stack, process("nobody"))


@pytest.mark.slow
@pytest.mark.parametrize("target", ["/var/lib/extrausers", "/tmp/x", "/srv/../opt", "/srvx"])
def test_process_volume_outside_data_directories_is_admin_only(target: str) -> None:
    def process(at: str) -> ServiceSpec:
        mount = Mount(kind=MountKind.VOLUME, source="shop_data", target=at)
        run = RunSpec(command=("x",), user="nobody", mounts=(mount,))
        return ServiceSpec(name="shop_job", task=TaskSpec(run=run), replicas=3)

    world = World()
    request = deployment("shop", process(target))
    assert "outside /srv, /mnt and /data" in world.expect_denied(deploy_stack, request)
    world.as_user(deploy_stack, deployment("shop", process("/srv/data")))


def test_cluster_setting_controls_who_may_run_processes() -> None:
    world = World()
    job = ServiceSpec(name="shop_job", task=TaskSpec(run=RunSpec(command=("x",), user="nobody")))
    world.transact(lambda tx: tx.create(Cluster(id="c")))
    world.as_user(deploy_stack, deployment("shop", job))

    def allow(use: ProcessPolicy) -> None:
        request = UpdateClusterRequest(request_id="r", processes=use)
        assert world.transact(lambda tx: update_cluster(tx, request)).processes is use

    allow(ProcessPolicy.ADMINS)
    changed = replace(job, task=replace(job.task, run=replace(job.task.run, args=("y",))))
    assert "a process without a container" in world.expect_denied(
        update_service, update_request(changed)
    )
    service = world.service("shop_job")
    row = replace(task(), service_id=service.id, revision=service.task_revision)
    with pytest.raises(CallError, match="read-only"):
        permissions.check_exec(world.tables, ANNA, row)

    allow(ProcessPolicy.OFF)

    def update_as_admin(tx: Transaction, spec: ServiceSpec) -> None:
        update_service(tx, update_request(spec), world.new_id)
        permissions.check_processes(tx)

    world.transact(lambda tx: update_as_admin(tx, replace(job, replicas=3)))
    with pytest.raises(CallError, match="the process engine is disabled in this cluster"):
        world.transact(lambda tx: update_as_admin(tx, changed))


def test_volume_backed_by_host_directory_is_admin_only() -> None:
    """A user who can back up such a volume could read the node's keys."""
    world = World()

    def create(device: str, kind: str) -> CreateVolumeRequest:
        options = pairs({"type": kind, "o": "bind" if kind == "none" else "rw", "device": device})
        return CreateVolumeRequest(request_id="r", name="shop_x", driver_options=options)

    message = world.expect_denied(create_volume, create("/", "none"), EVERYWHERE)
    assert "only admins may use a volume backed by a host directory or disk" in message
    # Deployers also cannot back up such a volume if an admin created it.
    options = pairs({"type": "none", "o": "bind", "device": "/"})
    volume = Volume(id=VolumeId("v"), name="all", driver_options=options)
    with pytest.raises(CallError, match="only admins"):
        permissions.check_volume(world.tables, EVERYWHERE, volume)
    world.as_user(create_volume, create(":/export", "nfs"), EVERYWHERE)


def test_rollback_to_privileged_spec_is_denied() -> None:
    world = World()
    privileged = spec("shop_web", container=ContainerSpec(is_privileged=True))
    world.update(privileged)
    world.settle_update("shop_web")
    world.update(spec("shop_web"))
    world.settle_update("shop_web")
    request = RollbackServiceRequest(request_id="r", ref="shop_web", revision=2)
    assert "privileged" in world.expect_denied(rollback_service, request)
