"""What a sandbox does if its state is uncertain. The kernel's part is in `test_links_repair`."""

from __future__ import annotations

from pathlib import Path
from typing import cast

import pytest

from skep.netproxy.kernel.links.adapters import messages, node_namespaces, sandbox
from skep.netproxy.kernel.links.adapters.egress import Egress
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.links.adapters.tasks import Tasks
from skep.netproxy.kernel.links.core.observed import Records
from skep.netproxy.kernel.links.core.overlay_plan import Underlay
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Message, Netlink


class Socket:
    """A socket in a namespace, which holds nothing."""

    def __init__(self) -> None:
        self.is_open = True

    def ask(self, _: list[Message], **__: object) -> None:
        assert self.is_open

    def close(self) -> None:
        self.is_open = False


class Kernel:
    """The sandbox's file, and the sockets that were opened by it."""

    def __init__(self) -> None:
        self.has_file = True
        self.opened: list[Socket] = []

    def ensure(self, path: Path) -> Socket:
        self.has_file = True
        self.opened.append(Socket())
        return self.opened[-1]

    def find(self, path: Path) -> Socket | None:
        return self.ensure(path) if path.name == "sandbox" and self.has_file else None


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    made = Kernel()
    monkeypatch.setattr(sandbox, "Netlink", Socket)
    monkeypatch.setattr(sandbox, "_underlay", lambda *_: Underlay("192.0.2.1", 4789, 1500))
    monkeypatch.setattr(node_namespaces, "ensure", made.ensure)
    monkeypatch.setattr(node_namespaces, "find", made.find)
    monkeypatch.setattr(messages, "records", lambda _: Records())
    return made


def test_a_sandbox_without_its_file_stays_until_the_next_start(
    kernel: Kernel, tmp_path: Path
) -> None:
    """A namespace ends with its last holder, and with it all networks of the node's tasks."""
    config = NodeConfig("n1", "192.0.2.1", folder=tmp_path)
    opened = Sandbox(config)
    opened.read()
    assert [each.is_open for each in kernel.opened] == [False, True]
    kernel.has_file = False
    with pytest.raises(OSError, match="is no longer a network namespace"):
        opened.read()
    assert [each.is_open for each in kernel.opened] == [False, True]
    opened.ensure_read()  # What is known of it still holds.
    opened.close()
    Sandbox(config)
    assert [each.is_open for each in kernel.opened] == [False, False, True]


def test_an_uncertain_sandbox_is_read_for_a_task_without_networks(
    kernel: Kernel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the kernel plane each task has a namespace, also one that only has a way out."""
    monkeypatch.setattr(netns, "run_in_new", lambda *_: pytest.fail("it was not read"))
    opened = Sandbox(NodeConfig("n1", "192.0.2.1", folder=tmp_path))
    opened.invalidate()
    kernel.has_file = False
    with pytest.raises(OSError, match="is no longer a network namespace"):
        Tasks(opened, cast("Egress", None)).attach(
            "t1", [], has_egress=True, takes_any_source=False
        )


def test_an_address_that_no_interface_has_may_come_later() -> None:
    """systemd doesn't start a program again that was refused."""
    with Netlink() as host, pytest.raises(OSError, match=r"no interface has the address 192\.0"):
        sandbox._underlay(host, NodeConfig("n1", "192.0.2.1"))
