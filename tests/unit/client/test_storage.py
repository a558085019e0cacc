"""Tests for the client's configs, secrets, registry credentials and volumes."""

from __future__ import annotations

import pytest

from skep.client import AlreadyExists, Cluster, FailedPrecondition, InvalidArgument, NotFound, sync
from skep.domain.rows.objects import Registry, Volume
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, SecretSpec
from tests.support.inprocess import ADDRESSES, M1, InProcessCluster
from tests.unit.client.scripts import run

CONF = ConfigSpec(name="conf", data=b"some")
KEY = SecretSpec(name="key", data=b"hidden")


def spec_with_files(
    configs: tuple[FileReference, ...], secrets: tuple[FileReference, ...] = ()
) -> ServiceSpec:
    run = RunSpec(image="app", command=("serve",), configs=configs, secrets=secrets)
    return ServiceSpec(name="web", task=TaskSpec(run=run, engine=DOCKER))


@pytest.mark.slow
def test_config_and_secret_lifecycle(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        config = (await sdk.configs.create(CONF)).config
        secret = await sdk.secrets.create(KEY)
        with pytest.raises(AlreadyExists):
            await sdk.configs.create(CONF)
        with pytest.raises(InvalidArgument, match="is empty"):
            await sdk.secrets.create(SecretSpec(name="no"))
        assert (await sdk.configs.get("conf")).config.spec == CONF
        assert [item.config.spec.data for item in await sdk.configs.list()] == [b""]
        assert [item.id for item in await sdk.secrets.list()] == [secret.id]
        service = await sdk.services.create(
            spec_with_files((FileReference(name="conf"),), (FileReference(name="key"),))
        )
        assert service.spec.task.run.configs == (FileReference(name="conf", id=config.id),)
        assert (await sdk.secrets.get("key")).services == ("web",)
        with pytest.raises(FailedPrecondition, match="is used by service web"):
            await sdk.secrets.remove("key")
        await sdk.services.update("web", spec_with_files(()))
        await sdk.wait_converged(["web"], timeout_s=60)
        assert (await sdk.configs.remove(config.id)).name == "conf"
        assert (await sdk.secrets.remove("key")).id == secret.id
        with pytest.raises(NotFound):
            await sdk.configs.get("conf")
        with pytest.raises(NotFound):
            await sdk.secrets.get("key")

    run(cluster, script)


@pytest.mark.slow
def test_lost_response_does_not_create_duplicate(cluster: InProcessCluster) -> None:
    cluster.transport.losing = {M1}

    async def script(sdk: Cluster) -> None:
        config = (await sdk.configs.create(CONF)).config
        assert [view.config.id for view in await sdk.configs.list()] == [config.id]

    run(cluster, script)


@pytest.mark.slow
def test_deploy_writes_configs_and_secrets_first(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        uses = (FileReference(name="conf"), FileReference(name="conf", target="/etc/again"))
        spec = StackSpec(
            name="shop", services=(spec_with_files(uses, (FileReference(name="key", target="k"),)),)
        )
        names = []
        for data in (b"1", b"2", b"2", b"1"):
            response = await sdk.stacks.deploy(
                spec, configs=(ConfigSpec(name="conf", data=data),), secrets=(KEY,)
            )
            [service] = response.stack.spec.services
            names.append([(use.name, use.target) for use in service.task.run.configs])
            assert [use.name for use in service.task.run.secrets] == ["key"]
        assert names[0] == names[3] == [("conf", ""), ("conf", "/etc/again")]
        assert names[1] == names[2] == [("conf-2", "conf"), ("conf-2", "/etc/again")]
        assert len(await sdk.secrets.list(stack="shop")) == 1
        assert len(await sdk.configs.list(stack="shop")) == 2

    run(cluster, script)


def test_registries_and_volumes_with_blocking_client(cluster: InProcessCluster) -> None:
    with sync.connect(ADDRESSES, env=cluster.env) as sdk:
        assert sdk.registries.login("Index.docker.io", "me", "pw").name == "docker.io"
        [row] = cluster.all(Registry)
        assert row.password == "pw"
        assert [item.username for item in sdk.registries.list()] == ["me"]
        assert sdk.registries.logout("docker.io").name == "docker.io"
        with pytest.raises(NotFound):
            sdk.registries.logout("docker.io")
        cluster.put(Volume(id="v1", name="data"))  # type: ignore[arg-type]
        assert [item.volume.name for item in sdk.volumes.list()] == ["data"]
        assert sdk.volumes.get("v1").services == ()
        assert sdk.volumes.remove("data").id == "v1"
        assert sdk.configs.create(CONF).config.name == "conf"
        assert sdk.secrets.create(KEY).name == "key"
