"""A deploy never gets content that another user has stored under its digests or names."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from skep.domain import bundles
from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Secret, Volume
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import MountKind
from skep.errors import CallError
from skep.manager.workloads.mounts.core import stored_content
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.api.control.deployers import ANNA, World
from tests.unit.manager.api.control.project_mounts import deploy, mounts, parse, unpack

GENUINE = bundles.Entry(path=b"", mode=stat.S_IFREG | 0o644, data=b"genuine")
BUNDLE = bundles.pack([GENUINE])
FORGERIES = {
    "content": BUNDLE[:32] + bundles.pack([replace(GENUINE, data=b"forged")])[32:],
    "size": BUNDLE[:32] + (2**30).to_bytes(4) + BUNDLE[36:],
    "truncated": BUNDLE[:-4],
    "extended": BUNDLE + b"more",
}


def project(directory: Path, volume: str, entry: bundles.Entry = GENUINE) -> StackSpec:
    spec = parse(directory, volume, name="shop1")
    return replace(spec, local_paths=(bundles.describe("run.sh", [entry]),))


@pytest.mark.parametrize("forgery", FORGERIES)
@pytest.mark.parametrize("volume", ["./run.sh:/run.sh:ro", "./run.sh:/run.sh"])
def test_forged_bundle_is_replaced(tmp_path: Path, volume: str, forgery: str) -> None:
    world, spec = World(), project(tmp_path, volume)
    deploy(world, spec)
    # A request can refer to any of its stack's secrets, without describing a local path.
    [part] = world.tables.all(Secret)
    forged = replace(part, spec=replace(part.spec, data=FORGERIES[forgery]))
    world.transact(lambda tx: tx.update(forged))
    [candidate] = stored_content.list_candidates(world.tables, spec)
    assert stored_content.verify(candidate) is None
    [mount] = mounts(deploy(world, spec))
    assert unpack(world, mount) == [GENUINE]


def test_upload_must_have_the_described_content(tmp_path: Path) -> None:
    spec = project(tmp_path, "./run.sh:/run.sh:ro")
    other = replace(spec.local_paths[0], bundle=bundles.pack([replace(GENUINE, data=b"other")]))
    with pytest.raises(CallError, match="differs from its upload"):
        deploy(World(), replace(spec, local_paths=(other,)))


def test_permissions_count_only_for_a_seed(tmp_path: Path) -> None:
    lax = replace(GENUINE, mode=stat.S_IFREG | 0o666, uid=7)
    for volume, expected in (("./run.sh:/run.sh:ro", lax), ("./run.sh:/run.sh", GENUINE)):
        world = World()
        deploy(world, project(tmp_path, volume, lax))
        [mount] = mounts(deploy(world, project(tmp_path, volume)))
        assert unpack(world, mount) == [expected]


def test_admins_service_does_not_get_a_volume_in_place_of_local_files(tmp_path: Path) -> None:
    world = World()
    world.transact(lambda tx: tx.create(ANNA))
    deploy(world, project(tmp_path, "./run.sh:/run.sh"))
    # Its node does not confirm that the file is unchanged, so the path stays in the volume.
    [volume] = world.tables.all(Volume)
    place = copy_on("n1", "shop1_web", 1)
    world.transact(lambda tx: tx.update(replace(volume, ledger=build_ledger(place))))
    reader = project(tmp_path, "./run.sh:/run.sh:ro")
    assert mounts(deploy(world, reader))[0].kind is MountKind.VOLUME

    def privileged(spec: StackSpec) -> StackSpec:
        service = with_value(spec.services[0], "task.run.container.cap_add", ("SYS_ADMIN",))
        return replace(spec, services=(service,))

    with pytest.raises(CallError, match="which deployers can write to"):
        deploy(world, privileged(reader))
    deploy(world, privileged(project(tmp_path, "./run.sh:/run.sh")))
    deploy(world, privileged(reader))
