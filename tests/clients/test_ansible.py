"""Tests of the Swarm modules in Ansible's community.docker collection.

Running the same playbook twice must change nothing the second time.
"""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.clients.dockercli import Docker
from tests.clients.programs import install_python_packages
from tests.support.suite import Unavailable

RUN_S = 300.0
PACKAGES = ("ansible==15.1.0", "docker==7.2.0", "jsondiff==2.2.1", "requests")
PLAYBOOK = """
- hosts: localhost
  gather_facts: false
  tasks:
  - name: network
    community.docker.docker_network:
      {name: back, driver: overlay, attachable: true, labels: {a: b}}
  - name: config
    community.docker.docker_config: {name: conf, data: hello, labels: {a: b}}
  - name: secret
    community.docker.docker_secret: {name: key, data: aGlkZGVu, data_is_b64: true}
  - name: swarm
    community.docker.docker_swarm: {state: present}
  - name: node
    community.docker.docker_node: {hostname: "%(node)s", labels: {zone: a}, availability: active}
  - name: service
    community.docker.docker_swarm_service:
      name: web
      image: skep-test/busybox:1
      command: [sleep, "10000"]
      replicas: 2
      env: {A: "1"}
      labels: {tier: front}
      container_labels: {x: "y"}
      hostname: "h-{%% raw %%}{{.Task.Slot}}{%% endraw %%}"
      limits: {cpus: 0.5, memory: 64M}
      reservations: {cpus: 0.1, memory: 8M}
      networks: [back]
      configs: [{config_name: conf, filename: /tmp/conf}]
      secrets: [{secret_name: key, filename: key, mode: "0400"}]
      publish: [{published_port: 8095, target_port: 80}]
      mounts: [{source: data, target: /data, type: volume}]
      healthcheck: {test: ["CMD", "true"], interval: 2s, retries: 2}
      placement: {constraints: ["node.platform.os == linux"]}
      restart_config: {condition: on-failure, delay: 1s, max_attempts: 3}
      update_config: {parallelism: 2, delay: 1s, order: start-first, failure_action: rollback}
      rollback_config: {parallelism: 1}
      logging: {driver: json-file, options: {max-size: 1m}}
      endpoint_mode: vip
      stop_signal: KILL
      stop_grace_period: 3s
      user: "0"
      working_dir: /tmp
      init: true
"""
INSPECTION = """
- hosts: localhost
  gather_facts: false
  tasks:
  - name: swarm
    community.docker.docker_swarm_info:
      {nodes: true, services: true, tasks: true, verbose_output: true}
  - name: nodes
    community.docker.docker_node_info:
  - name: service
    community.docker.docker_swarm_service_info: {name: web}
  - name: stacks
    community.docker.docker_stack_info:
  - name: stack
    community.docker.docker_stack_task_info: {name: shop}
"""
STACK = """
- hosts: localhost
  gather_facts: false
  tasks:
  - name: stack
    community.docker.docker_stack:
      name: shop
      resolve_image: never
      compose:
      - version: "3.8"
        services:
          web: {image: "skep-test/busybox:1", command: sleep 10000, stop_signal: KILL}
"""
REMOVAL = """
- hosts: localhost
  gather_facts: false
  tasks:
  - community.docker.docker_stack: {name: shop, state: absent}
  - community.docker.docker_swarm_service: {name: web, state: absent}
  - community.docker.docker_config: {name: conf, state: absent}
  - community.docker.docker_secret: {name: key, state: absent}
  - community.docker.docker_network: {name: back, state: absent}
    register: network
    until: network is success
    retries: 30
    delay: 1
"""


class Ansible:
    """Runs Ansible with the test's `docker` CLI."""

    def __init__(self, programs: Path, docker: Docker, directory: Path) -> None:
        self._programs = programs
        self._directory = directory
        self._environ = {
            **docker.environ,
            "PATH": f"{docker.write_wrapper(directory / 'bin')}:{programs}:{os.environ['PATH']}",
            "ANSIBLE_HOME": str(directory),
            "ANSIBLE_REMOTE_TMP": str(directory),
            "ANSIBLE_PIPELINING": "True",
            "ANSIBLE_LOCALHOST_WARNING": "False",
            "ANSIBLE_INVENTORY_UNPARSED_WARNING": "False",
            "ANSIBLE_PYTHON_INTERPRETER": str(programs / "python"),
            "ANSIBLE_STDOUT_CALLBACK": "ansible.posix.json",
            "LC_ALL": "C.UTF-8",
        }

    def play(self, playbook: str) -> dict[str, dict[str, Any]]:
        """Run a playbook that must succeed, and return the results by task name."""
        path = self._directory / "playbook.yml"
        path.write_text(playbook)
        report = json.loads(self.run("ansible-playbook", str(path)))
        tasks = report["plays"][0]["tasks"]
        return {task["task"]["name"]: task["hosts"]["localhost"] for task in tasks}

    def run(self, program: str, *words: str) -> str:
        """Run an Ansible command and return its output."""
        result = subprocess.run(
            [str(self._programs / program), *words],
            env=self._environ,
            cwd=self._directory,
            capture_output=True,
            text=True,
            timeout=RUN_S,
            check=False,
        )
        assert result.returncode == 0, f"{result.stdout}\n{result.stderr}"
        return result.stdout


@pytest.fixture
def ansible(docker: Docker, tmp_path: Path) -> Ansible:
    """Ansible, installed from PyPI."""
    try:
        programs = install_python_packages(*PACKAGES)
    except Unavailable as error:
        pytest.skip(str(error))
    return Ansible(programs, docker, tmp_path)


def changed(results: dict[str, dict[str, Any]]) -> set[str]:
    """Return the names of the tasks that reported a change."""
    return {name for name, result in results.items() if result["changed"]}


def test_playbook(docker: Docker, ansible: Ansible) -> None:
    node = docker.worker()
    everything = changed(ansible.play(PLAYBOOK % {"node": node}))
    assert everything == {"network", "config", "secret", "node", "service"}
    again = ansible.play(PLAYBOOK % {"node": node})
    assert changed(again) == set(), again["service"].get("changes")
    updated = ansible.play(PLAYBOOK.replace('A: "1"', 'A: "2"') % {"node": node})
    assert (changed(updated), updated["service"]["changes"]) == ({"service"}, ["env"])

    assert changed(ansible.play(STACK)) == {"stack"}
    assert changed(ansible.play(STACK)) == set()
    results = ansible.play(INSPECTION)
    assert results["swarm"]["docker_swarm_active"]
    assert {item["Spec"]["Name"] for item in results["swarm"]["services"]} == {"web", "shop_web"}
    assert node in {item["Description"]["Hostname"] for item in results["nodes"]["nodes"]}
    assert results["service"]["service"]["Spec"]["Name"] == "web"
    assert results["stacks"]["results"][0]["Name"] == "shop"
    assert results["stack"]["results"][0]["Name"] == "shop_web.1"
    assert ansible.play(REMOVAL)
    docker("node", "update", "--label-rm", "zone", node)


def test_inventory(docker: Docker, ansible: Ansible, tmp_path: Path) -> None:
    """The inventory plugin lists the cluster's nodes as hosts."""
    source = tmp_path / "docker_swarm.yml"
    source.write_text(
        "plugin: community.docker.docker_swarm\n"
        f"docker_host: {docker.server.host}\ninclude_host_uri: true\n"
    )
    inventory = json.loads(ansible.run("ansible-inventory", "-i", str(source), "--list"))
    hosts = inventory["_meta"]["hostvars"]
    assert len(hosts) == len(docker.rows("node", "ls"))
    assert set(inventory["manager"]["hosts"]) <= set(hosts)
    assert len(inventory["leader"]["hosts"]) == 1
