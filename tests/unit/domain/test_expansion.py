"""Short templates and routing rules cannot produce large output or long work."""

from __future__ import annotations

import pytest

from skep.domain.base import ServiceId, replace
from skep.domain.checks.service import check_service
from skep.domain.claims import Claimant, find_conflicts
from skep.domain.options.templates import check_file, task_hostname
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import alternatives
from skep.errors import Rejected
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.build import node, task

LABELS = (("x", "a" * 100_000),)
LABEL = "{{.Service.Labels.x}}"


def test_templates_in_a_spec_share_one_budget() -> None:
    check_service(replace(spec("web", args=(LABEL,) * 10), labels=LABELS))
    with pytest.raises(Rejected, match=r"args\[10\]: task templates expand to more than"):
        check_service(replace(spec("web", args=(LABEL,) * 11), labels=LABELS))


@pytest.mark.slow
def test_templates_without_output_count_toward_budget() -> None:
    with pytest.raises(Rejected, match="expand to more than"):
        check_service(spec("web", args=("{{eq " + "1 " * 9_000 + "}}",)))
    with pytest.raises(Rejected, match="expand to more than"):
        check_file("{{eq " + "1 " * 70_000 + "}}", "data")


def test_managers_do_not_expand_a_huge_hostname() -> None:
    service = replace(spec("web", container=ContainerSpec(hostname=LABEL)), labels=LABELS)
    assert task_hostname(service, task("t1"), node(), "shop") == ""


def test_exponential_rule_is_compared_verbatim() -> None:
    doubling = " && ".join(f"(Host(`a{n}`) || Path(`/{n}`))" for n in range(9))
    assert len(alternatives(doubling)) == 1
    hosts = " || ".join(f"Host(`h{n}`)" for n in range(20))
    paths = " || ".join(f"Path(`/{n}`)" for n in range(20))
    assert len(alternatives(f"({hosts}) && ({paths}) && !Method(`PUT`)")) == 400


def test_numbers_with_thousands_of_digits_are_ignored() -> None:
    rule = ("traefik.http.routers.r.rule", "Host(`a.org`)")
    port = ("traefik.http.services.s.loadbalancer.server.port", "1" * 5_000)
    assert routing_of(replace(spec("web"), labels=(rule, port))).ports == ()
    labels = (("traefik.http.routers.r.priority", "1" * 5_000), rule)
    assert len(find_conflicts(Claimant(ServiceId(name), name, name, labels) for name in "ab")) == 1
