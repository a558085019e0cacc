"""A limited user sees all image digests of their own stacks and none of other stacks."""

from __future__ import annotations

import json
from functools import partial

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.messages.control import (
    DeployStackRequest,
    GetRequest,
    ListServicesRequest,
    ServiceView,
    UpdateServiceRequest,
)
from skep.domain.messages.images import ListImagesRequest, ListImagesResponse
from skep.domain.rows.images import Blob, Image
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.targets import TARGETS
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.workloads.authorization.outsider import (
    BANK,
    TASK_ID,
    Manager,
    act_as,
    every_call,
    with_manager,
)

OWN, PUSHED, LAYER, PULLED = (f"sha256:{digit * 64}" for digit in "1234")
FOREIGN = (PUSHED, LAYER, PULLED)


def with_image(service: ServiceSpec, image: str) -> ServiceSpec:
    return replace(service, task=replace(service.task, run=replace(service.task.run, image=image)))


async def deploy_images(manager: Manager) -> None:
    """Give the bank a pushed image and a pulled one, and Anna's shop its own."""
    act_as(Role.ADMIN, "root")
    for name, digest in (("bank/web", PUSHED), ("shop/web", OWN), ("tools", OWN)):
        blobs = (Blob(digest=LAYER if digest == PUSHED else digest, size_bytes=1),)
        await manager.create(Image(id=f"{name}@{digest}", name=name, digest=digest, blobs=blobs))
    bank = (
        with_image(BANK.services[0], f"skep.internal/bank/web:1@{PUSHED}"),
        with_image(spec("bank_db"), f"r.io/db:1@{PULLED}"),
    )
    shop = (with_image(spec("shop_web"), f"skep.internal/shop/web:1@{OWN}"),)
    for name, services in (("bank", bank), ("shop", shop)):
        stack = StackSpec(name=name, services=services)
        await manager.call("DeployStack", DeployStackRequest(request_id=name, spec=stack))
    task = manager.store.tables.get(Task, TASK_ID)
    service = manager.store.tables.named(Service, "bank_web")
    assert task is not None
    assert service is not None
    status = replace(task.status, error=f"no one gives {LAYER}", check_error=LAYER)
    task = replace(task, status=status, revision=service.task_revision)
    await manager.store.update(partial(Transaction.update, row=task))


async def read_everything(manager: Manager) -> dict[str, str]:
    reads = [call for call in every_call(Role.VIEWER) if call[0] not in TARGETS]
    responses = {name: repr(await manager.respond(name, request)) for name, request in reads}
    task = manager.store.tables.get(Task, TASK_ID)
    assert task is not None
    for path, query in (
        *((f"/{kind}", {}) for kind in ("services", "tasks", "images/json", "system/df")),
        ("/services/bank_web", {}),
        ("/services/bank_db", {"insertDefaults": "1"}),
        (f"/tasks/{TASK_ID}", {}),
        ("/containers/json", {"all": "1"}),
        (f"/containers/{task.full_name}/json", {}),
        ("/images/skep.internal/bank/web:1/json", {}),
        ("/events", {"since": "1", "until": str(manager.env.wall() // 10**9 + 1)}),
    ):
        response = await manager.gateway.serve(Request("GET", path, query))
        assert isinstance(response, Response)
        assert response.status == 200, (path, response.body)
        chunks = [] if response.chunks is None else [chunk async for chunk in response.chunks]
        assert all(json.loads(line) for line in b"".join((response.body, *chunks)).splitlines())
        responses[path] = repr((response.body, chunks))
    return responses


def find_leaks(responses: dict[str, str]) -> set[str]:
    prefixes = [digest[7:19] for digest in FOREIGN]
    return {name for name, text in responses.items() if any(map(text.__contains__, prefixes))}


def test_reads_do_not_reveal_digests_of_another_stack() -> None:
    async def body(manager: Manager) -> None:
        await deploy_images(manager)
        # The admin's reads come first and last: they share caches with Anna's.
        shown_to_admins = find_leaks(await read_everything(manager))
        assert len(shown_to_admins) >= 22, sorted(shown_to_admins)
        act_as(Role.DEPLOYER, "anna")
        assert find_leaks(await read_everything(manager)) == set()
        assert (await manager.call_docker_api("GET", f"/images/{PUSHED[7:19]}/json"))[0] == 404
        for name, request in every_call(Role.DEPLOYER):
            assert not find_leaks({name: repr(await manager.respond(name, request))})
        act_as(Role.ADMIN, "root")
        assert find_leaks(await read_everything(manager)) == shown_to_admins

    with_manager(body)


def test_own_rows_are_not_redacted_and_can_be_written_back() -> None:
    async def body(manager: Manager) -> None:
        await deploy_images(manager)
        act_as(Role.DEPLOYER, "anna")
        data = await manager.call("GetService", GetRequest(ref="shop_web"))
        service = codec.decode(ServiceView, data).service
        assert service == manager.store.tables.named(Service, "shop_web")
        # A guess in her own spec is returned as it is, whether it is right or not.
        guess = replace(service.spec, labels=(("guess", PUSHED),))
        await manager.call(
            "UpdateService", UpdateServiceRequest(request_id="u", ref="shop_web", spec=guess)
        )
        assert PUSHED.encode() in await manager.call(
            "ListServices", ListServicesRequest(stack="shop")
        )
        assert OWN.encode() in (await manager.call_docker_api("GET", "/services"))[1]
        data = await manager.call("ListImages", ListImagesRequest())
        images = codec.decode(ListImagesResponse, data).images
        assert [image.name for image in images] == ["shop/web", "tools"]

    with_manager(body)
