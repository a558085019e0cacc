"""A production stack, and requests that deploy previews of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from skep.domain.base import ClusterId
from skep.domain.messages.control import (
    CreateNetworkRequest,
    DeployStackRequest,
    DeployStackResponse,
)
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest
from skep.domain.rows.objects import Cluster
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import DOCKER, NetworkSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.previews import admission
from skep.manager.workloads.resources.core.files import create_config, create_secret
from skep.manager.workloads.resources.core.networks import create_network
from skep.stackfile import ReadOptions, StackText, read, read_preview
from tests.unit.manager.api.control.memorystore import MemoryStore

WEB = "shop-pr-7_web"
LIFETIME_NS = 10**15
READING = ReadOptions(environ={}, fallback_name="shop", default_engine=DOCKER)
DEFINITIONS = """
networks: {proxy: {external: true}}
configs: {rules: {external: true}}
secrets: {password: {external: true}}
volumes:
  media: {external: true}
  any: {external: true, name: "{{.Node.Hostname}}"}
  nfs: {driver_opts: {type: nfs, o: addr=10.0.0.9, device: ":/data"}}
  dir: {driver_opts: {type: none, o: bind, device: /srv/pg}}
  plugin: {driver: rexray}
  memory: {driver_opts: {type: tmpfs, device: tmpfs}}
  slots: {name: "slot-{{.Task.Slot}}"}
"""


def stack_file(web: str = "", more: str = "", top: str = "") -> str:
    return f"services:\n  web: {{image: app, {web}}}\n  {more}\n{top}{DEFINITIONS}"


class Shop(MemoryStore):
    """A container cluster with an external network, config and secret."""

    def __init__(self) -> None:
        super().__init__(Cluster(id=ClusterId("c"), default_engine=DOCKER))
        network, config = NetworkSpec(name="proxy"), ConfigSpec(name="rules", data=b"x")
        self.write(create_network, CreateNetworkRequest(request_id="r", spec=network))
        self.write(create_config, CreateConfigRequest(request_id="r", spec=config))
        secret = SecretSpec(name="password", data=b"x")
        self.write(create_secret, CreateSecretRequest(request_id="r", spec=secret))

    def write(self, handler: Callable[..., Any], request: object) -> Any:
        def run(tx: Transaction) -> Any:
            response = self.call(handler, tx, request)
            admission.check_writes(tx)
            return response

        return self.transact(run)

    def deploy_production(self, text: str) -> None:
        stack = read([StackText("a.yml", text)], READING).spec
        self.write(deploy_stack, DeployStackRequest(request_id="r", spec=stack))

    def deploy_preview(self, text: str, *allow: str, name: str = "pr-7") -> DeployStackResponse:
        response: DeployStackResponse = self.write(deploy_stack, request_for(text, name, *allow))
        return response

    def list_sources(self, service: str = WEB) -> list[str]:
        return [mount.source for mount in self.service(service).spec.task.run.mounts]

    def list_aliases(self) -> dict[str, tuple[str, ...]]:
        return {use.network: use.aliases for use in self.service(WEB).spec.task.networks}


def request_for(text: str, name: str = "pr-7", *allow: str) -> DeployStackRequest:
    stack = read_preview([StackText("a.yml", text)], READING, name).spec
    preview = PreviewSpec(stack=stack.name.removesuffix(f"-{name}"), name=name, allow=allow)
    return DeployStackRequest(request_id="r", spec=stack, lifetime_ns=LIFETIME_NS, preview=preview)
