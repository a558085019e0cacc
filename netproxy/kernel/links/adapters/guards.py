"""Installs and restores the source guards of a sandbox's ports; see `core.guards`."""

from __future__ import annotations

import errno
from collections.abc import Iterable

from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.links.core.guards import guard_of
from skep.netproxy.kernel.links.core.names import parse_tag
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.linux.netlink import Netlink


def install(netlink: Netlink, node: str, link: LinkRecord) -> None:
    """Give a link the guard that its kind and tag require, if any. Raises OSError."""
    if (guard := _guard(node, link)) is None:
        return
    try:
        classifier.set_guard(netlink, link.index, guard)
    except OSError as error:
        if error.errno == errno.ENODEV:
            raise
        raise OSError(
            error.errno,
            f"cannot filter forged addresses ({error.strerror}); run 'modprobe -a sch_ingress "
            "cls_bpf', or install a kernel that has these modules",
        ) from None


def restore(netlink: Netlink, node: str, links: Iterable[LinkRecord]) -> list[str]:
    """Replace the guards that are missing or differ, and return the names of their links.

    Raises OSError.
    """
    restored = []
    for link in links:
        guard = _guard(node, link)
        if guard is None or guard == classifier.read_guard(netlink, link.index):
            continue
        try:
            install(netlink, node, link)
        except OSError as error:
            # The kernel deletes a port in the background when its task's namespace is gone.
            if error.errno != errno.ENODEV:
                raise
        else:
            restored.append(link.name)
    return restored


def _guard(node: str, link: LinkRecord) -> bytes | None:
    fields = parse_tag(link.alias, node)
    return None if fields is None else guard_of(link.kind, fields)
