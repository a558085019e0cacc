"""A preview cannot affect production: what is isolated, what is rejected, and who may opt in."""

from __future__ import annotations

import pytest

from skep.domain.base import VolumeId, pairs, replace
from skep.domain.messages.control import CreateNetworkRequest, CreateServiceRequest
from skep.domain.messages.files import CreateSecretRequest
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Volume
from skep.domain.spec.preview import identify_preview, is_allowed
from skep.domain.spec.service import HttpRoute, NetworkSpec, NetworkUse, Port, Resources
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import Mount, MountKind, SecretSpec
from skep.errors import CallError
from skep.manager.api.control.core.services import create_service, update_service
from skep.manager.api.control.core.stacks import deploy_stack, remove_stack
from skep.manager.workloads.authorization.core.previews.boundary import Boundary
from skep.manager.workloads.resources.core.files import create_secret
from skep.manager.workloads.resources.core.networks import create_network
from tests.unit.manager.api.control.deployers import remove_request, spec, update_request
from tests.unit.manager.workloads.stacks.previews import WEB, Shop, request_for, stack_file

BIND = Mount(kind=MountKind.BIND, source="/srv/pg", target="/data")


def labels(*lines: str) -> str:
    return f"deploy: {{labels: {list(lines)}}}"


# ------------------------------------------------------------------------------------ isolation


def test_an_external_network_is_replaced_by_a_private_network() -> None:
    shop, text = Shop(), stack_file("networks: {proxy: {aliases: [shop-api]}}")
    (note,) = shop.deploy_preview(text).preview_notes
    assert note.endswith("--allow network:proxy")
    assert shop.list_aliases() == {"shop-pr-7_proxy": ("web", "shop-api")}
    assert shop.deploy_preview(text).unchanged == (WEB,)


def test_a_preview_has_no_short_names_on_an_allowed_network() -> None:
    shop, text = Shop(), stack_file("hostname: mq, networks: {proxy: {aliases: [shop-api]}}")
    shop.deploy_preview(text, "network:proxy")
    assert shop.list_aliases() == {"shop-pr-7_proxy": ("web", "shop-api", "mq"), "proxy": ()}
    assert shop.service(WEB).spec.task.run.container.hostname == "shop-pr-7-mq"
    shop.deploy_preview(text, "network:proxy", "alias:shop-api")
    assert shop.list_aliases()["proxy"] == ("shop-api",)


def test_a_templated_hostname_on_an_allowed_network_is_rejected() -> None:
    text = stack_file("hostname: 'kafka-{{.Task.Slot}}', networks: [proxy]")
    Shop().deploy_preview(text)
    with pytest.raises(CallError, match="has the hostname 'kafka-"):
        Shop().deploy_preview(text, "network:proxy")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "allowance"),
    [
        ("/srv/pg", "bind:/srv/pg"),
        ("media", "volume:media"),
        ("any", "volume:{{.Node.Hostname}}"),
        ("nfs", "driver::/data"),
        ("dir", "driver:/srv/pg"),
        ("plugin", "driver:rexray"),
    ],
)
def test_writable_storage_is_replaced_for_writers_and_readers(source: str, allowance: str) -> None:
    reader = f"reader: {{image: app, volumes: ['{source}:/in:ro']}}"
    shop, text = Shop(), stack_file(f"volumes: ['{source}:/data']", reader)
    (original,) = request_for(text).spec.services[0].task.run.mounts
    (note,) = shop.deploy_preview(text).preview_notes
    assert allowance in note
    (mount,) = shop.service(WEB).spec.task.run.mounts
    assert mount == Mount(kind=MountKind.VOLUME, source=mount.source, target="/data")
    assert mount.source.startswith("shop-pr-7_")
    assert mount.source != original.source
    assert shop.list_sources("shop-pr-7_reader") == [mount.source]
    assert shop.deploy_preview(text, allowance).preview_notes == ()
    assert shop.service(WEB).spec.task.run.mounts == (original,)


def test_different_paths_and_slots_get_different_volumes() -> None:
    shop = Shop()
    shop.deploy_preview(stack_file("volumes: ['/a/b:/1', '/a-b:/2', '/a/{{.Task.Slot}}:/3']"))
    first, second, third = shop.list_sources()
    assert first != second
    assert third.endswith("-{{.Task.Slot}}")


def test_harmless_options_are_unchanged() -> None:
    mounts = "volumes: ['/etc/localtime:/etc/localtime:ro', 'memory:/m', 'slots:/s', '/scratch']"
    text = stack_file(f"{mounts}, cap_add: [CHOWN], network_mode: none, tmpfs: [/tmp]")
    shop = Shop()
    shop.create(
        spec("other", mounts=(replace(BIND, kind=MountKind.VOLUME, source="{{.Task.ID}}"),))
    )
    assert shop.deploy_preview(text).preview_notes == ()
    assert shop.service(WEB).spec == request_for(text).spec.services[0]


def test_the_time_zone_becomes_read_only_and_reservations_are_dropped() -> None:
    shop = Shop()
    shop.deploy_preview(stack_file("volumes: ['/etc/localtime:/tz'], mem_reservation: 1g"))
    task = shop.service(WEB).spec.task
    assert [(mount.source, mount.is_read_only) for mount in task.run.mounts] == [
        ("/etc/localtime", True)
    ]
    assert task.reservations == Resources()


def test_traefik_objects_get_the_previews_name() -> None:
    text = labels(
        "traefik.enable=true",
        "traefik.http.routers.web.rule=Host(`shop.org`)",
        "traefik.http.routers.web.service=web",
        "traefik.http.routers.web.middlewares=zip@docker, common",
        "traefik.http.middlewares.zip.compress=true",
        "traefik.http.services.web.loadbalancer.server.port=80",
        "traefik.tcp.routers.db.rule=HostSNI(`*`)",
    )
    shop = Shop()
    shop.deploy_preview(stack_file(f"{text}, labels: {{traefik.enable: 'true', team: a}}"))
    assert shop.service(WEB).spec.task.run.container.labels == (("team", "a"),)
    assert dict(shop.service(WEB).spec.labels) == {
        "traefik.enable": "true",
        f"traefik.http.routers.{WEB}.rule": "Host(`pr-7.shop.org`)",
        f"traefik.http.routers.{WEB}.service": WEB,
        f"traefik.http.routers.{WEB}.middlewares": "shop-pr-7_zip@docker,common",
        "traefik.http.middlewares.shop-pr-7_zip.compress": "true",
        f"traefik.http.services.{WEB}.loadbalancer.server.port": "80",
    }


@pytest.mark.parametrize(("allow", "is_paused"), [((), True), (("option:schedule",), False)])
def test_schedules_start_paused(allow: tuple[str, ...], is_paused: bool) -> None:
    manual = "jobs: {web: {image: app, triggers: {manual: true}}}"
    scheduled = "jobs: {web: {image: app, triggers: {schedule: ['0 3 * * *']}}}"
    shop = Shop()
    shop.deploy_production(scheduled)
    shop.deploy_preview(scheduled, *allow)
    shop.deploy_preview(manual, *allow, name="later")
    shop.deploy_preview(scheduled, *allow, name="later")
    jobs = [shop.service(name).job for name in ("shop_web", WEB, "shop-later_web")]
    assert [job and job.is_paused for job in jobs] == [False, is_paused, is_paused]


# -------------------------------------------------------------------------------------- opt-ins

ROUTER = "traefik.http.routers.web"
NEED_AN_ALLOWANCE = [
    ("volumes: ['/var/run/docker.sock:/s']", "bind:/var/run/docker.sock"),
    ("volumes: ['/var/run/docker.sock:/s:ro']", "bind:/var/run/docker.sock:ro"),
    ("volumes: ['/etc/app.conf:/app.conf']", "bind:/etc/app.conf"),
    ("volumes: ['/srv/pg:/data:ro']", "bind:/srv/pg:ro"),
    ("volumes: ['media:/media:ro']", "volume:media:ro"),
    ("tmpfs: ['/tmp:dev']", "option:tmpfs"),
    ("secrets: [password]", "secret:password"),
    ("configs: [rules]", "config:rules"),
    ("network_mode: host", "option:network_mode"),
    ("network_mode: bridge", "option:network_mode"),
    ("pid: host", "option:pid"),
    ("ipc: host", "option:ipc"),
    ("uts: host", "option:uts"),
    ("cgroup: host", "option:cgroup"),
    ("privileged: true", "option:privileged"),
    ("post_start: [{command: x, privileged: true}]", "option:privileged"),
    ("cap_add: [SYS_ADMIN]", "option:cap_add"),
    ("security_opt: ['seccomp=unconfined']", "option:security_opt"),
    ("devices: [/dev/sda]", "option:devices"),
    ("gpus: all", "option:deploy.resources.reservations.devices"),
    ("oom_score_adj: -500", "option:oom_score_adj"),
    ("logging: {driver: syslog}", "option:logging.driver"),
    ("x-engine: process, command: serve", "option:x-engine"),
    (labels(f"{ROUTER}.rule=PathPrefix(`/api`)"), "host:*"),
    (labels(f"{ROUTER}.rule=Host(`a.org`) || Path(`/pay`)", f"{ROUTER}.priority=999"), "host:*"),
    (labels(f"{ROUTER}.rule=!Host(`a.org`)"), "host:*"),
    (labels(f"{ROUTER}.rule=HostRegexp(`^a|.*`)"), "host:*"),
    *(
        (
            labels(f"{ROUTER}.rule=Host(`shop.org`)", f"{ROUTER}.service={backend}"),
            f"label:traefik.http.routers.{WEB}.service",
        )
        for backend in ("shop-admin", "shop-admin@swarm", "api@internal")
    ),
    (
        labels("traefik.http.middlewares.web.errors.service=shop-admin"),
        f"label:traefik.http.middlewares.{WEB}.errors.service",
    ),
    (labels("skep.ingress.router=true"), "label:skep.ingress.router"),
    (labels(f"{STACK_LABEL}=shop"), f"label:{STACK_LABEL}"),
    (
        labels("traefik.http.services.web.loadbalancer.server.url=http://127.0.0.1"),
        f"label:traefik.http.services.{WEB}.loadbalancer.server.url",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("option", "allowance"), NEED_AN_ALLOWANCE)
def test_outside_access_needs_an_allowance(option: str, allowance: str) -> None:
    shop = Shop()
    with pytest.raises(CallError, match="could affect production") as caught:
        shop.deploy_preview(stack_file(option))
    assert f"--allow {allowance}," in caught.value.message.replace("'", "")
    assert shop.content() == []
    shop.deploy_preview(stack_file(option), allowance)


@pytest.mark.parametrize("source", ["/etc/localtime/{{.Task.Slot}}/..", "/srv/../etc/localtime"])
def test_only_the_literal_path_of_a_time_zone_file_is_harmless(source: str) -> None:
    shop = Shop()
    shop.deploy_preview(stack_file())
    boundary = Boundary(shop.transact(lambda tx: tx), "shop-pr-7", None)
    mount = replace(BIND, source=source, is_read_only=True)
    assert boundary.find_mount_allowance(shop.service(WEB).spec, mount) == f"bind:{source}:ro"


@pytest.mark.slow
def test_only_the_deployed_production_stack_can_grant_an_allowance() -> None:
    shop = Shop()
    offer = "x-previews: {allow: ['secret:password']}"
    text = stack_file("secrets: [password]", top=offer)
    shop.deploy_production(stack_file())
    with pytest.raises(CallError, match="secret:password"):
        shop.deploy_preview(text)
    # Nor can the file grant it through a preview of its own preview.
    assert shop.deploy_preview(stack_file(top=offer)).stack.spec.preview_allow == ()
    with pytest.raises(CallError, match="secret:password"):
        shop.deploy_preview(f"name: shop-pr-7\n{text}")
    shop.deploy_production(text)
    shop.deploy_preview(text)
    with pytest.raises(CallError, match="secret:password"):
        shop.deploy_preview(f"name: blog\n{text}")


def test_a_file_cannot_choose_whose_allowances_apply() -> None:
    shop, text = Shop(), stack_file("privileged: true", top="name: tools")
    shop.deploy_production(stack_file(top="name: tools\nx-previews: {allow: [all]}"))
    inferred = identify_preview("tools-pr-7", "pr-7", is_stack_inferred=True)
    with pytest.raises(CallError, match="stack's name on the command line"):
        shop.write(deploy_stack, replace(request_for(text), preview=inferred))
    shop.deploy_preview(text)


def test_a_withdrawn_allowance_applies_to_the_next_deploy() -> None:
    shop, text = Shop(), stack_file("privileged: true")
    shop.deploy_preview(text, "option:privileged")
    with pytest.raises(CallError, match="option:privileged"):
        shop.deploy_preview(text)


@pytest.mark.parametrize(
    ("needed", "granted", "expected"),
    [
        ("bind:/srv:ro", "bind:/srv/", True),
        ("bind:/srv", "bind:/srv:ro", False),
        ("bind:/srv/pg", "bind:/srv", False),
        ("bind:/link/../srv", "bind:/srv", False),
        ("volume:a", "volume:*", True),
        ("volume:a", "bind:*", False),
        ("host:*", "host:a.org", False),
        ("port:80", "all", True),
    ],
)
def test_allowance_matching(needed: str, granted: str, expected: bool) -> None:
    assert is_allowed(needed, [granted]) is expected


# --------------------------------------------------------------------------------- other writes


@pytest.mark.parametrize(
    ("path", "value", "allowance"),
    [
        ("task.run.mounts", (BIND,), "bind:/srv/pg"),
        ("task.run.mounts", (replace(BIND, kind=MountKind.VOLUME, source="shop_db"),), "volume:"),
        ("task.networks", (NetworkUse(network="proxy", aliases=("api",)),), "alias:api"),
        ("task.reservations", Resources(cpu_nano=10**9), "option:deploy"),
        ("ports", (Port(target=80, published=80),), "port:80"),
        ("routes", (HttpRoute(host="shop.org"),), "host:shop.org"),
        ("labels", ((f"{ROUTER}.rule", "Host(`pr-7.a.org`)"),), f"label:{ROUTER}.rule"),
    ],
)
def test_a_service_update_is_checked(path: str, value: object, allowance: str) -> None:
    shop = Shop()
    shop.deploy_preview(stack_file())
    with pytest.raises(CallError, match=f"--allow {allowance}"):
        shop.write(update_service, update_request(with_value(shop.service(WEB).spec, path, value)))


@pytest.mark.parametrize("stack", ["", "shop-pr-7"])
def test_dockers_api_cannot_add_outside_access(stack: str) -> None:
    shop, label = Shop(), pairs({STACK_LABEL: "shop-pr-7"})
    shop.deploy_preview(stack_file())
    service = replace(spec("shop-api", mounts=(BIND,)), labels=label)
    with pytest.raises(CallError, match="--allow name:shop-api --allow bind:/srv/pg"):
        shop.write(create_service, CreateServiceRequest(request_id="r", spec=service, stack=stack))
    network = NetworkSpec(name="shop_default", labels=label)
    with pytest.raises(CallError, match="--allow name:shop_default"):
        shop.write(create_network, CreateNetworkRequest(request_id="r", spec=network))


def test_a_previews_secret_cannot_be_a_certificate() -> None:
    shop = Shop()
    secret = SecretSpec(name="shop-pr-7_tls", data=b"x", labels=(("skep.ingress.host", "a.org"),))
    request = CreateSecretRequest(request_id="r", spec=secret, stack="shop-pr-7")
    shop.write(create_secret, request)
    with pytest.raises(CallError, match=r"label:skep\.ingress\.host"):
        shop.deploy_preview(stack_file())
    shop = Shop()
    shop.deploy_preview(stack_file())
    with pytest.raises(CallError, match=r"label:skep\.ingress\.host"):
        shop.write(create_secret, request)


# ---------------------------------------------------------------------------------------- names


def test_a_preview_cannot_take_a_host_that_production_serves() -> None:
    shop = Shop()
    text = stack_file("x-http: shop.org/v2", "api: {image: app, x-http: api.shop.org}")
    shop.deploy_production(text)
    with pytest.raises(CallError, match=r"serves the host api\.shop\.org"):
        shop.deploy_preview(text, name="api")


def test_previews_of_different_stacks_cannot_share_a_name() -> None:
    shop = Shop()
    shop.deploy_preview(stack_file())
    with pytest.raises(CallError, match="is a preview of stack 'shop'"):
        shop.deploy_preview(f"name: shop-pr\n{stack_file()}", name="7")


def test_a_preview_reuses_only_the_volumes_that_a_preview_left_behind() -> None:
    shop = Shop()
    shop.deploy_preview(stack_file())
    for stack in ("shop-pr-7", "shop-staging"):
        volume = Volume(id=VolumeId(stack), name=f"{stack}_data", stack=stack)
        shop.transact(lambda tx, row=volume: tx.create(row))
    shop.write(remove_stack, remove_request("shop-pr-7"))
    shop.deploy_preview("services: {other: {image: app, network_mode: none}}")
    with pytest.raises(CallError, match="'shop-staging_data' holds the data of a removed stack"):
        shop.deploy_preview(stack_file(), name="staging")


def test_a_volume_that_production_uses_is_not_the_previews_whatever_its_name() -> None:
    shop = Shop()
    mount = replace(BIND, kind=MountKind.VOLUME, source="shop-pr-7_slot-1")
    shop.create(spec("other", mounts=(mount,)))
    shop.deploy_preview(stack_file("volumes: ['slots:/data']"))
    assert shop.list_sources() != ["shop-pr-7_slot-{{.Task.Slot}}"]
