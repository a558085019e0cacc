"""Skep serves the versions that the reference model predicts, and the model notices if not."""

from __future__ import annotations

import pytest

from skep.domain.rows.objects import Service
from skep.manager.api.control.core import stacks
from skep.manager.workloads.stacks.core.releases import opening, records, rollback, undo
from skep.manager.workloads.stacks.core.releases.dependencies import DependencyChecker
from tests.trace.model.sequences import Run, Step, find_disagreement

SEQUENCES = 60
# Seeds in which a deploy retries the bad version of an explicit target. They depend on the weights.
RETRIED_TARGETS = (20581, 21191, 21364)
UNCHANGED_TARGET = 31015
# A rollback skips a failed version that an intermediate release has replaced.
REPLACED_FAILURE = 7002181
# The model has predicted these wrongly.
MODEL_CORRECTIONS = (
    1403,
    5942888,
    5943402,
    5943608,
    7001196,
    7001472,
    7005938,
    8000072,
    8002458,
    8004570,
    8005678,
    9003029,
    10001527,
    10002531,
    12004994,
    13000630,
    13001219,
    14003698,
    15002083,
    15004071,
    17001235,
    20003444,
)

# Each step has an action, services, and optionally the flaw of the first service and "--keep".
REGRESSIONS = {
    "a service's rollback undoes a deploy that was waiting while the service was restarted": (
        "deploy api,web; restart web; promote api; roll_back_service web; roll_back api"
    ),
    "a rollback skips a retried deploy that has been undone by hand": (
        "update db; deploy db,web crashing --keep; roll_back_service db; deploy_again db; "
        "roll_back_service db; roll_back db"
    ),
    "a rollback does not complete while the abandoned version serves": (
        "deploy api; promote api; delete_images api; roll_back api; deploy api missing; deploy web"
    ),
    "a rollback skips a failed version that was retained for its data": (
        "update db crashing; deploy db,web missing; update web; deploy db; roll_back db"
    ),
    "a rollback pauses as soon as it has nothing better for a failed service": (
        "deploy db; delete_images db; roll_back db; deploy api; deploy web"
    ),
    "a rollback goes no further back than the last good version": (
        "deploy db,api; deploy db,api crashing; deploy db; roll_back db"
    ),
    "a service that was rolled back alone is not committed": (
        "deploy db,api crashing --keep; abort api; deploy_part api"
    ),
    "a restart does not hide an aborted canary from its deploy": (
        "deploy api,web --keep; abort api; restart api"
    ),
    "a restart does not resume a deploy that a user has interrupted": (
        "stall db; deploy db,api,web; roll_back_service db; restart web; promote api"
    ),
    "a fix that fails returns to the specs of a stuck rollback": (
        "deploy web; stall web; roll_back web; update web crashing; unstall web"
    ),
    "a canary can fix a rollback that has failed": (
        "deploy api; promote api; delete_images api; roll_back api; deploy api; promote api"
    ),
    "a fix is undone before the rollback that it interrupted": (
        "deploy web,db; roll_back web; stall web; roll_back_to web; deploy_part db; unstall web; "
        "roll_back web"
    ),
    "a service's rollback leaves its earlier change to be undone": (
        "deploy db,api; deploy db,api; roll_back_service db; roll_back db"
    ),
    "a writer with no task to stop counts as started once it is assigned": (
        "deploy_part db crashing; stall db; deploy_part db,api; abort api; unstall db"
    ),
    "a canary does not cancel the task that a rollback is starting": (
        "deploy api; promote api; stall api; roll_back_to api; deploy api; unstall api"
    ),
    "two rollbacks of a waiting service cancel each other out": (
        "update web; deploy web,api; roll_back_service web; roll_back_service web; roll_back web"
    ),
    "a rollback skips a version to which an earlier one has failed to return": (
        "deploy db,extra missing; roll_back_to db; deploy db; roll_back db"
    ),
    "a hotfix's revision does not release an aborted canary": (
        "deploy api; deploy_part web; abort api; roll_back_to web"
    ),
    "a dependency that has been rolled back does not unblock its release": (
        "deploy api,web --keep; abort api; deploy_part web --keep"
    ),
    "a version that was restored by hand does not inherit the failure of its successor": (
        "deploy db,api; deploy_part db,api crashing; roll_back_service db; update db; roll_back db"
    ),
    "an update that fixes a rollback is not undone to the version that failed": (
        "deploy db,extra missing; roll_back_to db; update db; roll_back db"
    ),
}

# Each rule has the code to replace, its replacement, and a seed that notices.
ABLATIONS: dict[str, tuple[object, str, object, int]] = {
    "releases are independent": (opening.DeployOpening, "_touches", lambda *_: True, 14),
    "the latest request wins": (opening.DeployOpening, "_touches", lambda *_: False, 18),
    "an update joins an unfinished deploy": (opening, "_join", lambda *args, **_: args[3], 18),
    "a finished service leaves its release": (opening, "_detach", lambda *_: None, 14),
    "what is committed separately can be undone": (
        records,
        "commit_separately",
        lambda *_: None,
        9,
    ),
    "a single update can be undone": (opening, "_record", lambda *_: None, 4),
    "a service's rollback is not undone again": (records, "forget", lambda *_: False, 79),
    "an explicit target undoes later releases": (undo, "list_later", lambda *_: (), 77),
    "an explicit target releases no canary": (undo, "check_target", lambda *_: None, 1),
    "what was committed last is undone first": (
        records,
        "list_releases",
        lambda view, stack_id: sorted(view.releases_of(stack_id), key=lambda row: -row.number),
        44,
    ),
    "an unpromoted version is never restored": (
        Service,
        "released_revision",
        property(lambda service: service.revision),
        3,
    ),
    "starting a writer is final": (rollback, "protected_revision", lambda *_: None, 5),
    "a downgrade needs a confirmation": (stacks, "reject_downgrades", lambda *_: None, 2),
    "services wait for their dependencies": (DependencyChecker, "wait_reason", lambda *_: "", 0),
}


@pytest.mark.parametrize(
    "seed",
    [*range(SEQUENCES), *RETRIED_TARGETS, UNCHANGED_TARGET, REPLACED_FAILURE, *MODEL_CORRECTIONS],
)
def test_random_sequence(seed: int) -> None:
    assert not (report := find_disagreement(seed)), report


@pytest.mark.parametrize("name", REGRESSIONS)
def test_sequence(name: str) -> None:
    run = Run({"web": "api"})
    for number, text in enumerate(REGRESSIONS[name].split("; "), start=2):
        action, names, *flaw = text.removesuffix(" --keep").split()
        step = Step(number, action, tuple(names.split(",")), "".join(flaw), "--keep" in text)
        run.take(step)
        assert step in run.steps, "the step does not apply"


@pytest.mark.parametrize("rule", ABLATIONS)
def test_model_notices_a_missing_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    target, name, replacement, seed = ABLATIONS[rule]
    assert not find_disagreement(seed)
    monkeypatch.setattr(target, name, replacement)
    assert find_disagreement(seed, shrink=False)
