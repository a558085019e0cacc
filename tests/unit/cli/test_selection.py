"""Tests for deploying only the services that the arguments name."""

from __future__ import annotations

import pytest

from skep.cli.cluster.selection import select
from skep.cli.errors import Failure
from skep.cli.parser.stack import StackChangeOptions
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.stackfile import ParsedStack


def selected(*names: str, image: str = "postgres:17", no_deps: bool = False) -> list[str]:
    services = tuple(
        ServiceSpec(name=name, task=TaskSpec(run=RunSpec(image=text)))
        for name, text in (("shop_web", "web:1"), ("shop_db", image))
    )
    order = (Dependency(service="shop_web", on="shop_db", condition=Condition.STARTED),)
    stack = ParsedStack(StackSpec(name="shop", services=services, dependencies=order), {})
    options = StackChangeOptions()
    options.services, options.no_deps, options.resolve_image = list(names), no_deps, "always"
    return [spec.name for spec in select(stack, options).spec.services]


def test_the_latest_image_of_a_service_does_not_update_its_database() -> None:
    with pytest.raises(Failure, match="dependencies: db; name every service"):
        selected("web")
    assert selected("web", no_deps=True) == ["shop_web"]
    assert selected("web", "db") == ["shop_web", "shop_db"]
    assert selected("web", image="skep.internal/shop/db:latest") == ["shop_web", "shop_db"]
