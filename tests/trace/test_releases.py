"""Releases of whole stacks, from their files, in virtual time."""

from __future__ import annotations

import textwrap

import pytest

from skep.cli.errors import Exit
from skep.domain.base import replace
from skep.domain.releases import needs_steps, with_release
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Dependency
from skep.errors import Rejected
from tests.order.plays import is_in_order, read_files
from tests.trace.support.operator import Operator


def cluster(text: str) -> Operator:
    return Operator({"compose.yaml": textwrap.dedent(text)})


def edit(on: Operator, old: str, new: str) -> None:
    assert old in on.files["compose.yaml"]
    on.files["compose.yaml"] = on.files["compose.yaml"].replace(old, new)


def deployed(text: str) -> Operator:
    """A cluster on which this has been deployed."""
    on = cluster(text)
    assert on.deploy() == Exit.OK
    on.events()
    return on


RENAMED = """
    services:
      web: {image: box, ports: ["80:80"]}
      job:
        image: "box:${V:-1}"
        command: sh -c 'sleep 5; exit ${E:-0}'
        deploy: {mode: replicated-job, restart_policy: {condition: none}}
    """
AFTER_JOB = "front: {depends_on: {job: {condition: service_completed_successfully}}, "


def test_a_renamed_service_serves_until_the_new_one_may_begin() -> None:
    on = deployed(RENAMED)
    edit(on, "web: {", AFTER_JOB)
    assert on.deploy(V="2", is_pruning=True) == Exit.OK
    assert on.events()[:3] == ["job.0 starts", "job.0 ends 0", "front.1 starts"]
    assert on.running() == {"front": 1}


def test_a_failed_migration_leaves_a_renamed_service_alone() -> None:
    on = deployed(RENAMED)
    edit(on, "web: {", AFTER_JOB)
    assert on.deploy(V="2", E="1", is_pruning=True) == Exit.ERROR
    assert on.events() == ["job.0 starts", "job.0 ends 1"]
    assert on.running() == {"web": 1}


def test_a_new_service_that_crashes_takes_the_deploy_back() -> None:
    on = deployed("services: {web: {image: box}}")
    edit(on, "web: {", "new: {image: box, command: sh -c 'exit 3'}, web: {scale: 2, ")
    assert on.deploy() == Exit.ROLLED_BACK
    assert "s_new failed: s_new.1: task: non-zero exit (3)" in on.said
    assert on.running() == {"web": 1}


def test_a_new_service_that_ends_at_once_completes_no_release() -> None:
    on = cluster("services: {web: {image: box, command: sh -c 'sleep 0.5; exit 3'}}")
    assert on.deploy() == Exit.ERROR
    assert "s_web failed" in on.said
    assert on.stack.complete_revision == 0


@pytest.mark.parametrize("condition", ["service_started", "service_healthy"])
def test_a_service_without_replicas_is_waited_for_by_none(condition: str) -> None:
    on = deployed(
        f"""
        services:
          app: {{image: "box:${{V:-1}}", depends_on: {{db: {{condition: {condition}}}}}}}
          db: {{image: "box:${{D:-1}}", scale: 0}}
        """
    )
    assert on.running() == {"app": 1}
    assert on.deploy(V="2") == Exit.OK
    assert "app.1 starts" in on.events()
    assert on.deploy(V="3", D="2") == Exit.OK
    assert "app.1 starts" in on.events()


def test_slots_without_a_node_are_not_waited_for() -> None:
    on = cluster(
        """
        services:
          app: {image: box, depends_on: {db: {condition: service_healthy}}}
          db: {image: box, deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}}
        """
    )
    assert on.deploy() == Exit.TIMED_OUT
    assert "s_db 2/3 (s_db.3: no suitable node" in on.said
    assert on.running() == {"app": 1, "db": 2}
    assert on.update.state is UpdateState.COMPLETED


def test_only_direct_dependents_are_restarted() -> None:
    on = deployed(
        """
        services:
          a: {image: box, depends_on: {b: {condition: service_started, restart: true}}}
          b: {image: box, depends_on: {c: {condition: service_started, restart: true}}}
          c: {image: "box:${V:-1}"}
        """
    )
    assert on.deploy(V="2") == Exit.OK
    events = on.events()
    assert is_in_order(events, "c.1 starts", "b.1 gets its stop signal", "b.1 starts")
    assert "a.1 starts" not in events


MIGRATED = """
    services:
      app: {image: "box:${V:-1}", depends_on: {job: {condition: service_completed_successfully}}}
      job: {image: "box:${V:-1}", command: sleep 10}
    """
NEW_APP = ["app.1 gets its stop signal", "app.1 ends 143", "app.1 starts"]


def test_a_newer_deploy_waits_for_a_running_migration() -> None:
    on = deployed(MIGRATED)
    assert on.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    assert on.deploy(V="3") == Exit.OK
    assert on.events() == [*("job.0 starts", "job.0 ends 0") * 2, *NEW_APP]


@pytest.mark.parametrize("is_pruning", [False, True])
def test_a_failed_job_is_taken_out_of_the_file(is_pruning: bool) -> None:
    on = cluster(
        """
        services:
          app: {image: box, depends_on: {job: {condition: service_completed_successfully}}}
          job: {image: box, command: sh -c 'exit 1'}
        """
    )
    assert on.deploy() == Exit.ERROR
    on.files["compose.yaml"] = "services: {app: {image: box}}"
    assert on.deploy(is_pruning=is_pruning) == Exit.OK
    assert on.running() == {"app": 1}


def test_the_first_migration_of_a_stack_fails() -> None:
    on = deployed("services: {app: {image: box}}")
    on.files["compose.yaml"] = """
services:
  app: {image: "box:2", depends_on: {job: {condition: service_completed_successfully}}}
  job: {image: box, command: "sh -c 'exit ${E:-0}'"}
"""
    for _ in range(2):
        assert on.deploy(E="1") == Exit.ERROR
        assert "recent logs of s_job.0" in on.said
        assert on.events() == ["job.0 starts", "job.0 ends 1"]
        assert on.running() == {"app": 1}
        assert on.update.state is UpdateState.ROLLBACK_COMPLETED
    assert on.deploy() == Exit.OK
    assert on.events() == ["job.0 starts", "job.0 ends 0", *NEW_APP]


def test_a_rollback_says_which_migrations_stay() -> None:
    on = deployed(
        """
        services:
          app:
            image: "box:${V:-1}"
            command: sh -c 'exit ${E:-0}'
            restart: "no"
            depends_on: {job: {condition: service_completed_successfully}}
          job: {image: "box:${V:-1}", command: sleep 1}
        """
    )
    assert on.deploy(V="2", E="1") == Exit.ROLLED_BACK
    assert "job s_job already completed; its effects are not rolled back" in on.said


STEPS = """
    services:
      app:
        image: "box:${V:-1}"
        pre_start: [{command: "sh -c 'sleep 2; exit ${E:-0}'"}]
    """


def test_a_failed_step_leaves_nothing_done() -> None:
    on = deployed(STEPS)
    assert on.deploy(V="2", E="1") == Exit.ERROR
    assert "s_app-pre-start-1 failed" in on.said
    assert "its effects are not" not in on.said
    assert on.running() == {"app": 1}


def test_steps_go_with_their_definition() -> None:
    on = deployed(STEPS)
    edit(on, "pre_start:", "x-former:")
    assert on.deploy() == Exit.OK
    assert "kept" not in on.said
    assert on.stage.store.tables.named(Service, "s_app-pre-start-1") is None


def test_a_release_is_paused_while_what_it_needs_is_unhealthy() -> None:
    on = deployed(
        """
        services:
          app: {image: "box:${V:-1}", depends_on: {db: {condition: service_healthy}}}
          db:
            image: box
            command: sh -c 'test -e /s/bad || touch /ok; exec serve'
            volumes: ["./s:/s"]
            healthcheck: {test: [CMD, test, -e, /ok], interval: 0.5s, retries: 2}
        """
    )
    on.execute("db", "touch", "/s/bad")
    on.execute("db", "rm", "/ok")
    on.sleep(5.0)
    assert on.deploy(V="2") == Exit.PAUSED
    assert "s_db failed: not healthy after 300 s" in on.said
    assert not any(event.startswith("app") for event in on.events())
    assert on.running()["app"] == 1
    on.execute("db", "rm", "/s/bad")
    on.sleep(600.0)
    assert on.deploy(V="2") == Exit.OK
    assert on.events()[-1] == "app.1 starts"


def test_a_migration_that_is_removed_has_failed() -> None:
    on = deployed(MIGRATED)
    assert on.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    on.stage.remove("s_job")
    on.sleep(60.0)
    assert on.events() == ["job.0 starts", "job.0 gets its stop signal", "job.0 ends 0"]
    assert "s_job failed: it was removed" in on.update.message


def test_a_lost_migration_is_tried_again_once_it_has_certainly_ended() -> None:
    on = deployed(MIGRATED)
    assert on.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    node = on.node_of("job")
    on.engines.set_lost_nodes(node)
    on.sleep(600.0)
    assert on.events() == ["job.0 starts"]
    on.mark_ended(node)
    on.sleep(60.0)
    assert on.events() == ["job.0 starts", "job.0 ends 0", *NEW_APP]
    assert on.update.state is UpdateState.COMPLETED


def test_a_new_leader_goes_on_with_a_release() -> None:
    on = deployed(MIGRATED)
    assert on.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    on.stage.lead()
    on.sleep(30.0)
    assert on.events() == ["job.0 starts", "job.0 ends 0", *NEW_APP]


def test_a_stack_is_checked_without_its_file() -> None:
    on = cluster("services: {a: {image: box}, b: {image: box}}")
    spec = read_files(on.files, (), {}).spec
    circle = (Dependency(service="s_a", on="s_b"), Dependency(service="s_b", on="s_a"))
    with pytest.raises(Rejected, match="circular dependency: s_a -> s_b -> s_a"):
        on.stage.deploy(replace(spec, dependencies=circle))
    with pytest.raises(Rejected, match="service 's_c' not found in this stack"):
        on.stage.deploy(replace(spec, dependencies=(Dependency(service="s_a", on="s_c"),)))


def test_a_release_of_one_service_has_its_steps_and_leaves_the_others_as_they_are() -> None:
    steps = "{image: box, pre_start: [{command: 'true'}]}"
    on = deployed(f"services: {{web: {steps}, api: {steps}, old: {{image: box}}}}")
    stack = on.stack.spec
    present = {each.name: each for each in stack.services if each.name != "s_old"}
    present["s_api"] = replace(present["s_api"], replicas=5)
    web = present["s_web"]
    assert not needs_steps(web, replace(web, replicas=2, task=replace(web.task, force_update=1)))
    new = replace(web, task=replace(web.task, run=replace(web.task.run, image="box:2")))
    assert needs_steps(web, new)
    after = {each.name: each for each in with_release(stack, present.values(), new).services}
    assert after.keys() == present.keys()
    scaled = with_release(stack, present.values(), replace(new, replicas=3))
    assert "s_web" in set(stack.replicas_kept) - set(scaled.replicas_kept)
    assert {name for name in after if after[name] != present[name]} == {
        "s_web",
        "s_web-pre-start-1",
    }
