"""Stack deployments from Compose files, in virtual time."""

from __future__ import annotations

import pytest

from skep.cli.errors import Exit
from skep.domain.base import replace
from skep.domain.releases import needs_steps, with_release
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Dependency
from skep.errors import Rejected
from tests.order.plays import is_in_order, read_files
from tests.trace.support.operator import Operator, deployed, operator_for


def edit(operator: Operator, old: str, new: str) -> None:
    assert old in operator.files["compose.yaml"]
    operator.files["compose.yaml"] = operator.files["compose.yaml"].replace(old, new)


RENAMED = """
    services:
      web: {image: box, ports: ["80:80"]}
      job:
        image: "box:${V:-1}"
        command: sh -c 'sleep 5; exit ${E:-0}'
        deploy: {mode: replicated-job, restart_policy: {condition: none}}
    """
AFTER_JOB = "front: {depends_on: {job: {condition: service_completed_successfully}}, "


def test_renamed_service_serves_until_new_one_can_start() -> None:
    operator = deployed(RENAMED)
    edit(operator, "web: {", AFTER_JOB)
    assert operator.deploy(V="2", prune=True) == Exit.OK
    assert operator.events()[:3] == ["job.0 starts", "job.0 ends 0", "front.1 starts"]
    assert operator.running() == {"front": 1}


def test_failed_migration_leaves_renamed_service_unchanged() -> None:
    operator = deployed(RENAMED)
    edit(operator, "web: {", AFTER_JOB)
    assert operator.deploy(V="2", E="1", prune=True) == Exit.ERROR
    assert operator.events() == ["job.0 starts", "job.0 ends 1"]
    assert operator.running() == {"web": 1}


def test_crashing_new_service_rolls_back_deploy() -> None:
    operator = deployed("services: {web: {image: box}}")
    edit(operator, "web: {", "new: {image: box, command: sh -c 'exit 3'}, web: {scale: 2, ")
    assert operator.deploy() == Exit.ROLLED_BACK
    assert "s_new failed: s_new.1: task: non-zero exit (3)" in operator.output
    assert operator.running() == {"web": 1}


def test_new_service_that_exits_immediately_fails_deploy() -> None:
    operator = operator_for("services: {web: {image: box, command: sh -c 'sleep 0.5; exit 3'}}")
    assert operator.deploy() == Exit.ERROR
    assert "s_web failed" in operator.output
    assert operator.stack.complete_revision == 0


@pytest.mark.parametrize("condition", ["service_started", "service_healthy"])
def test_dependency_without_replicas_is_satisfied(condition: str) -> None:
    operator = deployed(
        f"""
        services:
          app: {{image: "box:${{V:-1}}", depends_on: {{db: {{condition: {condition}}}}}}}
          db: {{image: "box:${{D:-1}}", scale: 0}}
        """
    )
    assert operator.running() == {"app": 1}
    assert operator.deploy(V="2") == Exit.OK
    assert "app.1 starts" in operator.events()
    assert operator.deploy(V="3", D="2") == Exit.OK
    assert "app.1 starts" in operator.events()


def test_dependents_do_not_wait_for_unschedulable_slots() -> None:
    operator = operator_for(
        """
        services:
          app: {image: box, depends_on: {db: {condition: service_healthy}}}
          db: {image: box, deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}}
        """
    )
    assert operator.deploy() == Exit.TIMED_OUT
    assert "s_db 2/3 (s_db.3: no suitable node" in operator.output
    assert operator.running() == {"app": 1, "db": 2}
    assert operator.update.state is UpdateState.COMPLETED


def test_only_direct_dependents_are_restarted() -> None:
    operator = deployed(
        """
        services:
          a: {image: box, depends_on: {b: {condition: service_started, restart: true}}}
          b: {image: box, depends_on: {c: {condition: service_started, restart: true}}}
          c: {image: "box:${V:-1}"}
        """
    )
    assert operator.deploy(V="2") == Exit.OK
    events = operator.events()
    assert is_in_order(events, "c.1 starts", "b.1 gets its stop signal", "b.1 starts")
    assert "a.1 starts" not in events


MIGRATED = """
    services:
      app: {image: "box:${V:-1}", depends_on: {job: {condition: service_completed_successfully}}}
      job: {image: "box:${V:-1}", command: sleep 10}
    """
NEW_APP = ["app.1 gets its stop signal", "app.1 ends 143", "app.1 starts"]


def test_a_newer_deploy_waits_for_a_running_migration() -> None:
    operator = deployed(MIGRATED)
    assert operator.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    assert operator.deploy(V="3") == Exit.OK
    assert operator.events() == [*("job.0 starts", "job.0 ends 0") * 2, *NEW_APP]


@pytest.mark.parametrize("is_pruning", [False, True])
def test_deploy_succeeds_after_failed_job_is_removed_from_file(is_pruning: bool) -> None:
    operator = operator_for(
        """
        services:
          app: {image: box, depends_on: {job: {condition: service_completed_successfully}}}
          job: {image: box, command: sh -c 'exit 1'}
        """
    )
    assert operator.deploy() == Exit.ERROR
    operator.files["compose.yaml"] = "services: {app: {image: box}}"
    assert operator.deploy(prune=is_pruning) == Exit.OK
    assert operator.running() == {"app": 1}


def test_failed_first_migration_rolls_back_stack() -> None:
    operator = deployed("services: {app: {image: box}}")
    operator.files["compose.yaml"] = """
services:
  app: {image: "box:2", depends_on: {job: {condition: service_completed_successfully}}}
  job: {image: box, command: "sh -c 'exit ${E:-0}'"}
"""
    for _ in range(2):
        assert operator.deploy(E="1") == Exit.ERROR
        assert "recent logs of s_job.0" in operator.output
        assert operator.events() == ["job.0 starts", "job.0 ends 1"]
        assert operator.running() == {"app": 1}
        assert operator.update.state is UpdateState.ROLLBACK_COMPLETED
    assert operator.deploy() == Exit.OK
    assert operator.events() == ["job.0 starts", "job.0 ends 0", *NEW_APP]


def test_rollback_reports_completed_migrations() -> None:
    operator = deployed(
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
    assert operator.deploy(V="2", E="1") == Exit.ROLLED_BACK
    assert "job s_job already completed; its effects are not rolled back" in operator.output


STEPS = """
    services:
      app:
        image: "box:${V:-1}"
        pre_start: [{command: "sh -c 'sleep 2; exit ${E:-0}'"}]
    """


def test_failed_pre_start_step_reports_no_lasting_effects() -> None:
    operator = deployed(STEPS)
    assert operator.deploy(V="2", E="1") == Exit.ERROR
    assert "s_app-pre-start-1 failed" in operator.output
    assert "its effects are not" not in operator.output
    assert operator.running() == {"app": 1}


def test_pre_start_job_is_removed_with_its_definition() -> None:
    operator = deployed(STEPS)
    edit(operator, "pre_start:", "x-former:")
    assert operator.deploy() == Exit.OK
    assert "kept" not in operator.output
    assert operator.stage.store.tables.named(Service, "s_app-pre-start-1") is None


def test_deploy_pauses_if_dependency_is_unhealthy() -> None:
    operator = deployed(
        """
        services:
          app: {image: "box:${V:-1}", depends_on: {db: {condition: service_healthy}}}
          db:
            image: box
            command: sh -c 'test -e /s/bad || touch /ok; exec serve'
            volumes: ["/srv/s:/s"]
            healthcheck: {test: [CMD, test, -e, /ok], interval: 0.5s, retries: 2}
        """
    )
    operator.execute("db", "touch", "/s/bad")
    operator.execute("db", "rm", "/ok")
    operator.sleep(5.0)
    assert operator.deploy(V="2") == Exit.PAUSED
    assert "s_db failed: not healthy after 300 s" in operator.output
    assert not any(event.startswith("app") for event in operator.events())
    assert operator.running()["app"] == 1
    operator.execute("db", "rm", "/s/bad")
    operator.sleep(600.0)
    assert operator.deploy(V="2") == Exit.OK
    assert operator.events()[-1] == "app.1 starts"


def test_removed_migration_counts_as_failed() -> None:
    operator = deployed(MIGRATED)
    assert operator.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    operator.stage.remove("s_job")
    operator.sleep(60.0)
    assert operator.events() == ["job.0 starts", "job.0 gets its stop signal", "job.0 ends 0"]
    assert "s_job failed: it was removed" in operator.update.message


def test_lost_migration_is_retried_after_fencing() -> None:
    operator = deployed(MIGRATED)
    assert operator.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    node = operator.node_of("job")
    operator.engines.kill_node(node)
    operator.sleep(600.0)
    assert operator.events() == ["job.0 starts"]
    operator.mark_ended(node)
    operator.sleep(60.0)
    assert operator.events() == ["job.0 starts", "job.0 ends 0", *NEW_APP]
    assert operator.update.state is UpdateState.COMPLETED


def test_new_leader_continues_deploy() -> None:
    operator = deployed(MIGRATED)
    assert operator.deploy(V="2", interrupted_after_s=4.0) == Exit.INTERRUPTED
    operator.stage.lead()
    operator.sleep(30.0)
    assert operator.events() == ["job.0 starts", "job.0 ends 0", *NEW_APP]


def test_manager_validates_dependencies() -> None:
    operator = operator_for("services: {a: {image: box}, b: {image: box}}")
    spec = read_files(operator.files, (), {}).spec
    cycle = (Dependency(service="s_a", on="s_b"), Dependency(service="s_b", on="s_a"))
    with pytest.raises(Rejected, match="circular dependency: s_a -> s_b -> s_a"):
        operator.stage.deploy(replace(spec, dependencies=cycle))
    with pytest.raises(Rejected, match="service 's_c' not found in this stack"):
        operator.stage.deploy(replace(spec, dependencies=(Dependency(service="s_a", on="s_c"),)))


def test_updating_one_service_includes_its_pre_start_jobs_only() -> None:
    steps = "{image: box, pre_start: [{command: 'true'}]}"
    operator = deployed(f"services: {{web: {steps}, api: {steps}, old: {{image: box}}}}")
    stack = operator.stack.spec
    present = {service.name: service for service in stack.services if service.name != "s_old"}
    present["s_api"] = replace(present["s_api"], replicas=5)
    web = present["s_web"]
    assert not needs_steps(web, replace(web, replicas=2, task=replace(web.task, force_update=1)))
    new = replace(web, task=replace(web.task, run=replace(web.task.run, image="box:2")))
    assert needs_steps(web, new)
    after = {
        service.name: service for service in with_release(stack, present.values(), new).services
    }
    assert after.keys() == present.keys()
    scaled = with_release(stack, present.values(), replace(new, replicas=3))
    assert "s_web" in set(stack.preserve_replicas) - set(scaled.preserve_replicas)
    assert {name for name in after if after[name] != present[name]} == {
        "s_web",
        "s_web-pre-start-1",
    }
