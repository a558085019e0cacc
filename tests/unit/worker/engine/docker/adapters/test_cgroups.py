from __future__ import annotations

from pathlib import Path

import pytest

from skep.worker.engine.docker.adapters import cgroups

KNOWN, FORGOTTEN = "a" * 64, "b" * 64


@pytest.mark.parametrize("hierarchy", ["", "memory"], ids=["v2", "v1"])
def test_prune_keeps_a_cgroup_until_its_container_is_gone(
    hierarchy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    parent = tmp_path / hierarchy / "skep/w1/containers"
    for name in (KNOWN, FORGOTTEN):
        (parent / name).mkdir(parents=True)
    cgroups.prune("/skep/w1/containers", {KNOWN})
    assert [path.name for path in parent.iterdir()] == [KNOWN]
    cgroups.prune("/skep/w1/containers", ())
    assert list((tmp_path / hierarchy).iterdir()) == []
