"""Tests for reading, writing and comparing `x-backup`."""

from __future__ import annotations

import pytest
import yaml

from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.options.service import iter_admin_only_settings
from skep.domain.releases import release_identity
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.explain.diff import backup_fields
from skep.stackfile.writer import stack_values
from tests.unit.stackfile.files import container, load, load_errors

FULL = (
    "{schedule: '0 3 * * *', timezone: Europe/Paris, keep: {daily: 7}, destination: offsite, "
    "dump: pg_dump $$DB, restore: psql, verify: check, volumes: [data]}"
)


def stack_file(backup: str) -> str:
    return container("volumes: ['data:/data']", f"x-backup: {backup}", top="volumes: {data: }\n")


def read(backup: str) -> ServiceSpec:
    return load(stack_file(backup)).only


def test_all_settings_are_read() -> None:
    policy = BackupPolicy(
        schedule="0 3 * * *",
        timezone="Europe/Paris",
        keep=Retention(daily=7),
        destination="offsite",
    )
    assert read(FULL).backup == BackupSpec(
        policy=policy, volumes=("/data",), dump="pg_dump $DB", restore="psql", verify="check"
    )


def test_hooks_alone_set_only_labels() -> None:
    spec = read("{before: sync}")
    assert (spec.backup, spec.labels) == (None, (("skep.backup.before", "sync"),))


@pytest.mark.parametrize("backup", [FULL, "false", "{keep: 5, stop: true, after: x}"])
def test_settings_survive_conversions_and_replace_no_task(backup: str) -> None:
    spec = read(backup)
    assert spec.backup is not None
    assert load(yaml.dump(stack_values(StackSpec(name="shop", services=(spec,))))).only == spec
    updated = service_from_docker({**service_to_docker(spec), "Labels": {"a": "b"}}, spec)
    assert updated.backup == spec.backup
    assert release_identity(spec) == release_identity(read("{}"))
    assert not list(iter_admin_only_settings(spec))


def test_plans_show_only_what_is_set() -> None:
    assert dict(backup_fields(read("{keep: 5}"))) == {"x-backup.keep.last": "5"}
    assert dict(backup_fields(read("false"))) == {"x-backup": "false"}


@pytest.mark.parametrize(
    ("backup", "message"),
    [
        ("true", "must be false, or a map"),
        ("{schedule: nightly}", "five fields"),
        ("{shedule: '@daily'}", "'schedule'"),
        ("{timezone: Mars/Base}", "time zone"),
        ("{keep: 0}", "x-backup.keep: must retain at least one"),
        ("{keep: {daily: 1001}}", "1000"),
        ("{destination: 's3:https://example.com/b'}", "name of a destination"),
        ("{dump: x}", "x-backup.dump: requires 'restore'"),
        ("{dump: x, restore: ' '}", "blank"),
        ("{dump: x, restore: x, stop: true}", "cannot be combined"),
        ("{volumes: [other]}", "does not mount a volume 'other'"),
        ("{volumes: []}", "must not be empty"),
    ],
)
def test_invalid_settings_are_rejected(backup: str, message: str) -> None:
    (error,) = load_errors(stack_file(backup))
    assert message in error
