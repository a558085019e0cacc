"""Virtual IPs in BPF mode: the programs on the node's cgroup, and their maps.

Tasks run in a child of the cgroup `skep/<node>` in the v2 hierarchy. The programs are attached to
that cgroup and keep the maps alive, so VIPs keep working while netproxy is down and the next
process can adopt them.

A connect call that starts before an update returns may still reach a removed backend, just as a
slightly earlier call would have. Later calls never do. Established connections are not affected.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from skep.errors import Rejected, Retryable
from skep.netproxy.core.deltamap import changed
from skep.netproxy.kernel.bpf.adapters import bpf, cgroup
from skep.netproxy.kernel.bpf.core import Assembler, Helper, Register
from skep.netproxy.kernel.vips.adapters.traffic import open_traffic, stop_traffic
from skep.netproxy.kernel.vips.core import maps, programs, traffic
from skep.netproxy.kernel.vips.core.maps import Entry, MapContents
from skep.netproxy.kernel.vips.core.programs import ATTACH_TYPES, MAPS, SLOT_COUNT, Kind
from skep.netproxy.kernel.vips.core.scopes import (
    Backends,
    Networks,
    TaskScope,
    VipCounters,
    differences,
)
from skep.netproxy.kernel.vips.core.slots import SlotAllocator

# Cgroups with resource limits are siblings of this one, because a v2 cgroup that contains processes
# cannot have children with limits. The name cannot collide with a task ID.
TASKS_CGROUP = "net.tasks"
ALL_ATTACH_TYPES = (*ATTACH_TYPES.values(), traffic.ATTACH_TYPE)


def unsupported_reason() -> str | None:
    """Return the reason BPF is unsupported for VIPs, or None if it is supported.

    The message includes a suggested fix.
    """
    root = cgroup.root()
    if root is None:
        return "cgroup v2 is not mounted at /sys/fs/cgroup or /sys/fs/cgroup/unified"
    if not os.access(root, os.W_OK):
        return f"{root} is not writable: netproxy must run as root, outside of a container"
    probe = Assembler()
    probe.compute(Register.R1, "=", -errno.ECONNREFUSED)
    probe.call(Helper.SET_RETVAL)
    probe.compute(Register.R0, "=", 1)
    probe.exit()
    try:
        fd = bpf.load_program("skep_probe", probe.assemble({}), ATTACH_TYPES[Kind.CONNECT4])
    except OSError as error:
        if error.errno == errno.EPERM:
            return "bpf(2) is not permitted: netproxy requires CAP_BPF and CAP_NET_ADMIN (root)"
        if error.errno == errno.ENOSYS:
            return "this kernel does not support bpf(2)"
        if error.errno == errno.EINVAL:
            return "Linux 5.18 or later with CONFIG_CGROUP_BPF is required"
        return f"failed to load a probe program: {error}"
    os.close(fd)
    return None


def cgroup_path(node: str) -> Path:
    """Return the path of the node's cgroup. Raises Rejected."""
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}", node):
        raise Rejected(f"invalid node name {node!r}: must be a valid cgroup name")
    if (root := cgroup.root()) is None:
        raise Rejected("cgroup v2 is not mounted")
    return root / "skep" / node


def remove(node: str) -> None:
    """Detach a node's programs, regardless of Skep version, and remove its cgroup.

    Cgroups that still contain processes are left in place. Idempotent. Raises OSError or Rejected
    on failure.
    """
    directory = None if cgroup.root() is None else cgroup_path(node)
    if directory is not None and directory.exists():
        with cgroup.opened(directory) as fd:
            for program in cgroup.programs_on(fd, ALL_ATTACH_TYPES):
                cgroup.detach(fd, program)
        cgroup.remove(directory)


class BpfVips:
    """The BPF implementation of `modes.VipMode`, which translates at connect time, not per packet.

    Each update takes a few system calls, and well under a millisecond for one service.
    """

    name = "bpf"
    fallback_reason: str | None = None

    def __init__(
        self,
        node: str,
        *,
        count_traffic: bool = False,
        now_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        """Adopt the programs and maps of a previous process, or create them.

        Programs from another release stay attached until `apply` has filled the new maps. Running
        both is safe, because an address that the old program has translated to a backend is not a
        VIP for the new program.

        `now_ns` must count from boot, since generations outlive this process. Raises Rejected or
        Retryable.
        """
        self.directory = cgroup_path(node)
        tasks_cgroup = self.directory / TASKS_CGROUP
        self.cgroup = str(tasks_cgroup)
        self._now_ns = now_ns
        self._opened = contextlib.ExitStack()
        self._maps: dict[str, bpf.Map] = {}
        self._outdated: list[cgroup.AttachedProgram] = []  # programs from other releases
        # The state last written to the maps, or None if the maps must be reread.
        self._applied: tuple[Backends, dict[int, Networks]] | None = None
        self._traffic: bpf.Map | None = None
        self._slots: SlotAllocator | None = None
        self._generation = 0
        try:
            with _retryable(f"failed to set up VIP programs on {self.directory}"):
                cgroup.create(tasks_cgroup)
                with cgroup.opened(self.directory) as cgroup_fd:
                    self._adopt_or_load(cgroup_fd)
                self._memory = self._opened.enter_context(self._maps["skep_backends"].memory())
                self._read_slots()
                if count_traffic:
                    self._traffic = self._opened.enter_context(open_traffic(self.directory))
                else:
                    stop_traffic(self.directory)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._opened.close()
        for program in self._outdated:
            os.close(program.fd)
        self._outdated = []

    # --------------------------------------------------------------------- changes

    def apply(
        self, backends: Backends, scopes: Mapping[str, TaskScope], *, is_all: bool
    ) -> tuple[str, ...]:
        networks = {scope.cookie: scope.networks for scope in scopes.values()}
        try:
            with _retryable("failed to update BPF maps"):
                self._apply(backends, networks, is_all=is_all)
        except (Retryable, Rejected) as error:
            self._applied = None
            return (f"virtual IPs: {error}",)
        self._applied = (backends, networks) if is_all else None
        return ()

    def _apply(self, backends: Backends, networks: Mapping[int, Networks], *, is_all: bool) -> None:
        if self._applied is None or not is_all:
            before: Mapping[int, Networks] = self.scopes()
            desired = maps.parse_services(backends)
            current = self._read()
            desired = maps.with_removals(desired, current)
        else:
            backends_before, before = self._applied
            keys = changed(backends_before, backends)
            desired = maps.parse_services({key: backends.get(key) for key in keys})
            current = self._read(desired)
        scopes = {
            maps.parse_cookie(cookie): maps.parse_scope(cookie, scope_networks)
            for cookie, scope_networks in networks.items()
            if before.get(cookie) != scope_networks
        }
        # Add a network to a namespace only after its VIPs exist, and remove it before they are
        # deleted.
        if is_all:
            self._maps["skep_scopes"].delete(list(map(maps.parse_cookie, before.keys() - networks)))
        self._write(current, desired)
        self._maps["skep_scopes"].update(list(scopes.items()))
        if self._outdated:
            with cgroup.opened(self.directory) as cgroup_fd:
                while self._outdated:
                    cgroup.detach(cgroup_fd, self._outdated.pop())

    def attach(self, scope: TaskScope, backends: Backends) -> None:
        try:
            key = maps.parse_cookie(scope.cookie)
            value = maps.parse_scope(scope.cookie, scope.networks)
        except Rejected as error:
            raise Retryable(f"virtual IPs: {error}") from error
        with _retryable(f"failed to add VIPs to namespace {scope.cookie}"):
            self._maps["skep_scopes"].update([(key, value)])
        if self._applied is not None:
            self._applied[1][scope.cookie] = scope.networks

    def detach(self, scope: TaskScope) -> None:
        with _retryable(f"failed to remove VIPs from namespace {scope.cookie}"):
            self._maps["skep_scopes"].delete([maps.parse_cookie(scope.cookie)])
        if self._applied is not None:
            self._applied[1].pop(scope.cookie, None)

    def forget(self) -> None:
        self._applied = None

    # --------------------------------------------------------------------- reading

    def backends(self) -> Backends:
        """Read the backends of each virtual IP from the maps. Raises Retryable."""
        with _retryable("VIPs"):
            return maps.read_backends(self._read().services)

    def scopes(self) -> dict[int, Networks]:
        """Read the networks of each namespace from the maps, keyed by cookie. Raises Retryable."""
        with _retryable("VIPs"):
            return dict(maps.read_scope(value) for _, value in self._maps["skep_scopes"].items())

    def differences(self, backends: Backends, scopes: Mapping[str, TaskScope]) -> tuple[str, ...]:
        problems, observed = differences(backends, self.backends()), self.scopes()
        for task_id, scope in scopes.items():
            if set(observed.get(scope.cookie, ())) != set(scope.networks):
                problems.append(
                    f"task {task_id}: networks in the BPF map do not match the task's attachments"
                )
        return tuple(problems)

    def counters(self) -> VipCounters:
        with _retryable("failed to read VIP counters"):
            connects = self._maps["skep_counters"].items()
            counted = () if self._traffic is None else self._traffic.items()
            return VipCounters(
                {maps.read_key(key): maps.read_counts(value) for key, value in connects},
                {maps.read_key(key): traffic.read(value) for key, value in counted},
            )

    # -------------------------------------------------------------- programs and maps

    def _adopt_or_load(self, cgroup_fd: int) -> None:
        attached = cgroup.programs_on(cgroup_fd, ATTACH_TYPES.values())
        main = programs.name(Kind.SENDMSG4)  # references every map
        adopted = next((program for program in attached if program.info.name == main), None)
        if adopted is not None:
            self._maps = cgroup.maps_of(adopted)
            map_ids = frozenset(adopted.info.map_ids)
        else:
            self._maps = {name: bpf.Map.create(name, spec) for name, spec in MAPS.items()}
            map_ids = frozenset()
        for table in self._maps.values():
            self._opened.callback(table.close)
        in_place = set()
        for program in attached:
            kind = next((kind for kind in Kind if programs.name(kind) == program.info.name), None)
            if kind is None or kind in in_place or not map_ids.issuperset(program.info.map_ids):
                self._outdated.append(program)
            else:
                in_place.add(kind)
                os.close(program.fd)
        # Load the main program first, so that the maps can be found again if startup is
        # interrupted.
        descriptors = {name: table.fd for name, table in self._maps.items()}
        for kind in sorted(set(Kind) - in_place, key=lambda kind: kind is not Kind.SENDMSG4):
            code = programs.build(kind, descriptors)
            cgroup.load(cgroup_fd, programs.name(kind), code, ATTACH_TYPES[kind])

    def _write(self, current: MapContents, desired: maps.Desired) -> None:
        slots = self._slots or self._read_slots()
        self._slots = None  # after an error, slot usage must be reread from the maps
        self._generation = max(self._generation + 1, self._now_ns())
        writes = maps.plan(current, desired, slots, self._generation)
        for first, contents in writes.slots:
            offset = first * maps.SLOT_BYTES
            self._memory[offset : offset + len(contents)] = contents
        for name, removed, entries in writes.maps:
            self._maps[name].delete(removed)
            self._maps[name].update(entries)
        for first, count in writes.slots_freed:
            slots.release(first, count, self._generation)
        self._slots = slots

    def _read_slots(self) -> SlotAllocator:
        """Rebuild the slot allocator and the latest generation from the maps."""
        services = [maps.read_slot_range(value) for _, value in self._maps["skep_services"].items()]
        self._generation = max((self._generation, *(generation for _, generation in services)))
        self._slots = SlotAllocator(SLOT_COUNT, [slot_range for slot_range, _ in services])
        return self._slots

    def _read(self, keys: maps.Desired | None = None) -> MapContents:
        """Read the map entries of the given services, or of all services if `keys` is None."""
        services = self._maps["skep_services"]
        if keys is None:
            return MapContents(
                {key: self._entry(key, value) for key, value in services.items()},
                {key for key, _ in self._maps["skep_members"].items()},
                {key for key, _ in self._maps["skep_counters"].items()},
            )
        values = {key: services.lookup(key) for key in keys}
        entries = {key: self._entry(key, value) for key, value in values.items() if value}
        members = {key + backend for key, entry in entries.items() for backend in entry.backends}
        return MapContents(entries, members, entries.keys())

    def _entry(self, key: bytes, value: bytes) -> Entry:
        (first, count), _ = maps.read_slot_range(value)
        offset, size = first * maps.SLOT_BYTES, count * maps.SLOT_BYTES
        return Entry(first, count, maps.read_slots(key, self._memory[offset : offset + size]))


@contextlib.contextmanager
def _retryable(context: str) -> Iterator[None]:
    """Convert OSError to Retryable, since most errors mean low memory or a full map."""
    try:
        yield
    except OSError as error:
        full = ": the map is full" if error.errno == errno.E2BIG else ""
        raise Retryable(f"{context}: {error}{full}") from error
