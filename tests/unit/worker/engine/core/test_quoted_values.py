"""An engine's error does not repeat the spec's confidential values."""

from __future__ import annotations

import pytest

from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.tasktext import quote, reveal
from skep.worker.engine.core.quoted_values import remove_values

SHARE = (("device", "//nas/share"), ("o", "addr=nas,username=ann,pass=hunter2"), ("type", "cifs"))
BIND = (("device", "/srv/data"), ("o", "bind"), ("type", "none"))
RUN = RunSpec(
    args=("mysql -phunter2",),
    env=(("MODE", "data"), ("TOKEN", "hunter2")),
    mounts=tuple(
        Mount(kind=MountKind.VOLUME, target="/data", driver_options=options)
        for options in (SHARE, BIND)
    ),
    container=ContainerSpec(log_options=(("syslog-address", "tcp://hunter2"), ("max-file", "2"))),
)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (
            "mount //nas/share:/v, data: addr=10.0.0.2,username=ann,pass=hunter2: denied",
            "mount X:/v, data: addr=10.0.0.2,username=X,pass=X: denied",
        ),
        ("cannot parse tcp://hunter2", "cannot parse X"),
        ("invalid variable TOKEN=hunter2", "invalid variable TOKEN=X"),
        ('executable "mysql -phunter2" not found', 'executable "mysql X" not found'),
        ("bind source /srv/data does not exist (2)", "bind source /srv/data does not exist (2)"),
    ],
)
def test_values_are_removed(error: str, expected: str) -> None:
    assert reveal(remove_values(quote(error), RUN)) == expected.replace("X", "[skep:redacted]")
