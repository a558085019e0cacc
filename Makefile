# Everything a developer or an operator of a local cluster does here, one word each.

# Debian's Python is an eighth faster than one that was built without its optimizations, as others on the path
# often are, and its packages of Skep use it.
PYTHON ?= $(shell /usr/bin/python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo /usr/bin/python3 || echo python3)
BIN := .venv/bin
STAMP := .venv/.made-from-constraints
# A package with the files for terminals in the web page, which needs none of those that it depends on.
TERMINAL := deploy/terminal.txt
# Twice quiet: pip says what went wrong and nothing else.
PIP := $(BIN)/python -m pip --quiet --quiet --disable-pip-version-check
# By the machine's certificates, where it has any: it may trust a proxy of its own. Silent, since pip is there
# for what uv can't do, and says what is wrong.
UV := $(BIN)/uv pip install --python $(BIN)/python --no-build-isolation \
  $(if $(wildcard /etc/ssl/certs/ca-certificates.crt),--system-certs)

.PHONY: help setup up down test bench docs-test cluster-test docker-test podman-test client-test swarm-test order-test ui-test engines-test durability-test kernel-test check format api site package package-test release release-test lock \
  sim-long fuzz-long load-long net-long clean
.DEFAULT_GOAL := help

help:  ## show this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "  make %-12s %s\n", $$1, $$2}'

setup: $(STAMP)  ## make .venv with Skep and its tools, as pinned in constraints.txt

# PySyncObj comes as source only. What builds it, and Skep, is installed first and is pinned as well: without
# isolation no newer setuptools is fetched. The rest is uv's, which needs 3 s where pip needs
# 40; where it can't reach what pip can, as with an index from pip's own configuration, pip does it.
$(STAMP): constraints.txt pyproject.toml $(TERMINAL)
	@$(PYTHON) -m ensurepip --version >/dev/null 2>&1 || { \
	  if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	    echo "installing python3-venv"; \
	    { apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y python3-venv; } >/dev/null; \
	  else \
	    echo "Python's venv module is missing; run: sudo apt-get install python3-venv" >&2; exit 1; \
	  fi; }
	@$(BIN)/python -c '' 2>/dev/null || { echo "making .venv"; $(PYTHON) -m venv --clear .venv; }
	@echo "installing what constraints.txt pins"
	@awk '/^[a-z]/ { wanted = /^(packaging|setuptools|uv|wheel)==/ } wanted' constraints.txt | $(PIP) install --require-hashes -r /dev/stdin
	@$(UV) --require-hashes -r constraints.txt 2>/dev/null || \
	  $(PIP) install --no-compile --require-hashes --no-build-isolation -r constraints.txt
	@$(UV) --no-deps --require-hashes -r $(TERMINAL) 2>/dev/null || \
	  $(PIP) install --no-compile --no-deps --require-hashes -r $(TERMINAL)
	@# By a path in a .pth file: the import hook that is the default takes longer to load than Python itself.
	@$(UV) --no-deps --config-setting editable_mode=compat -e . 2>/dev/null || \
	  $(PIP) install --no-deps --no-build-isolation --config-settings editable_mode=compat -e .
	@# Once, for all processes of all clusters to come: some environments forbid Python to do it.
	@# On all processors, unlike pip; and like pip, without a word of what a package has for other Pythons.
	@# Nor what no process loads: pip has done its work, mypy is machine code, and Pygments colours failures.
	@$(BIN)/python -m compileall -qq -j 0 -x '/(pip|setuptools|mypyc?|pygments|nicegui)/' .venv/lib skep manager worker netproxy || true
	@touch $@

up: setup  ## start a local cluster and deploy the example; ARGS="..." goes to `skep up`
	@$(BIN)/skep up examples/timecheck.yaml $(ARGS)

down: setup  ## stop the local cluster and remove what it left
	@$(BIN)/skep down $(ARGS)

test: setup  ## run the tests; ARGS="..." goes to pytest
	@$(BIN)/python -m $(if $(ARGS),pytest $(ARGS),tests.run)

bench: setup  ## on a quiet machine: run all benchmarks, and write their tables in docs/; ARGS="store net" runs some
	@$(BIN)/python -m bench $(ARGS)

cluster-test: setup  ## as root: tests on a cluster of containers (docker-compose.test.yml); ARGS="..." goes to pytest
	@deploy/test-cluster run $(ARGS)

# Those that start an engine of their own; SUITE is the Debian whose packages they take for it.
CONTAINER_TESTS := $(wildcard tests/e2e/test_docker_*.py) tests/e2e/test_containers.py tests/e2e/test_container_faults.py \
  tests/e2e/test_digests.py tests/unit/worker/engine/docker/adapters
SUITE ?= sid

docker-test: setup  ## as root: the tests of containers with Docker of Debian sid, or of SUITE=trixie; ARGS="..." goes to pytest
	@SKEP_TEST_SWARM=1 $(BIN)/python -m tests.support.suite $(SUITE) docker.io containerd runc -- \
	  $(BIN)/python -m pytest $(or $(ARGS),$(CONTAINER_TESTS) tests/e2e/test_deploy_from_source.py)

podman-test: setup  ## the same with Podman
	@SKEP_TEST_ENGINE=podman $(BIN)/python -m tests.support.suite $(SUITE) podman conmon netavark catatonit runc -- \
	  $(BIN)/python -m pytest $(or $(ARGS),$(CONTAINER_TESTS))

# Engines see the mounts of nodes: each has its programs in a namespace of its own.
engines-test: setup  ## as root: images between nodes with Docker 20.10 and 28, and Podman; ARGS="..." goes to pytest
	@SKEP_TEST_ENGINES=1 unshare --mount --propagation shared $(BIN)/python -m pytest -v tests/engines $(ARGS)

durability-test: setup  ## as root: PostgreSQL loses no commit in 30 random operations; SEED=2 selects others; ARGS="..." goes to pytest
	@SKEP_TEST_DURABILITY=$(or $(SEED),1) $(BIN)/python -m pytest -s tests/durability $(ARGS)

kernel-test: setup  ## as root: published ports on Debian's own kernel, in an emulated machine; ARGS="..." goes to pytest
	@deploy/test-kernel $(or $(ARGS),$(addprefix tests/unit/netproxy/kernel/test_,fastpath_programs.py ingress_promises.py ingress_notrack.py))

client-test: setup  ## as root: the docker command, Ansible, Traefik and others with a cluster; ARGS="--against swarm": with Docker's
	@$(BIN)/python -m pytest tests/clients --against skep $(ARGS)

swarm-test: setup  ## as root: Docker's calls to its own Swarm and to Skep, and how the answers differ; ARGS="..." goes to pytest
	@SKEP_TEST_SWARM=1 $(BIN)/python -m tests.support.suite --or-installed $(SUITE) docker.io containerd runc -- \
	  $(BIN)/python -m pytest tests/swarm $(ARGS)

order-test: setup  ## stacks whose services wait for each other, as processes; seven services under load; ENGINE=docker: as containers
	@SKEP_TEST_ORDER=$(or $(ENGINE),process) $(BIN)/python -m pytest -s tests/order $(ARGS)

ui-test: setup  ## the web page in Chromium, which this installs as root; makes the README's picture
	@command -v chromedriver >/dev/null || deploy/apt-install chromium chromium-driver
	@command -v img2webp >/dev/null || deploy/apt-install webp
	@$(BIN)/python -m pytest tests/browser --browser $(ARGS)

# By their first lines, since most have no extension.
check: setup  ## lint, formatting, types and layers; the page's JavaScript, and shell scripts
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/oxlint --deny-warnings --format=unix
	@find . \( -path ./.git -o -path ./.venv -o -path ./build -o -path ./dist \) -prune -o -type f -exec \
	  awk 'FNR == 1 && /^#!.*sh( |$$)/ { print FILENAME } { nextfile }' {} + | xargs $(BIN)/shellcheck --format=gcc
	@$(BIN)/mypy --strict -p skep -p tests -p bench
	@$(BIN)/lint-imports --no-logo

format: setup  ## format the code and apply the linter's safe fixes
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format .

api: setup  ## write proto/skep/v1/*.proto from the types in skep/domain
	@$(BIN)/python -m skep.api.protofiles

site: setup  ## build the site from docs/ in build/site; open its index.html
	@command -v npm >/dev/null || deploy/apt-install npm
	@$(UV) --require-hashes -r deploy/site/constraints.txt 2>/dev/null || \
	  $(PIP) install --require-hashes -r deploy/site/constraints.txt
	@$(BIN)/python deploy/site/build.py

docs-test: site package  ## as root: follow the documentation on five Debian machines; and the site's search, in Chromium
	@command -v chromedriver >/dev/null || deploy/apt-install chromium chromium-driver
	@command -v systemd-nspawn >/dev/null || deploy/apt-install systemd-container debootstrap
	@command -v pebble >/dev/null || deploy/apt-install pebble
	@$(BIN)/python -m pytest tests/site tests/pages --site --pages $(ARGS)

package: setup  ## build packages for amd64 and arm64 in dist/; ARGS="--arch amd64" builds one
	@$(BIN)/python deploy/package/build.py $(ARGS)

package-test: package  ## as root: install, upgrade and remove the packages on bare Debian 12 and 13
	@$(BIN)/python deploy/package/check.py

release: setup  ## all files of release VERSION=X in dist/X, signed with KEY=ID of gpg; ARGS=--trial: without tests
	@$(BIN)/python deploy/release/build.py "$(VERSION)" --key "$(KEY)" $(ARGS)

release-test: setup  ## as root: install this release as strangers do, upgrade to it from the one before under load, and build it twice
	@command -v systemd-nspawn >/dev/null || deploy/apt-install systemd-container debootstrap
	@$(BIN)/python -m pytest -s tests/release --releases $(ARGS)

# The packages of `make site` have a file of their own, since `make setup` installs all of constraints.txt.
COMPILE := $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-header

lock: setup  ## pin what pyproject.toml asks for; ARGS=--upgrade takes the newest versions
	@cp constraints.txt constraints.new
	@$(COMPILE) --extra dev --extra ingress --output-file constraints.new $(ARGS) pyproject.toml
	@{ echo '# Every package that Skep and its tools need, pinned by hash. Made by `make lock`; do not edit.'; \
	  cat constraints.new; } > constraints.txt
	@cp deploy/site/constraints.txt constraints.new
	@$(BIN)/python -c 'import tomllib; \
	  print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["site"], sep="\n")' | \
	  $(COMPILE) --constraint constraints.txt --output-file constraints.new $(ARGS) -
	@{ echo '# What `make site` needs, pinned by hash. Made by `make lock`; do not edit.'; \
	  cat constraints.new; } > deploy/site/constraints.txt
	@rm constraints.new

sim-long: setup  ## the simulator over many more seeds than `make test` has time for
	@$(BIN)/python -m tests.sim.long $(ARGS)

fuzz-long: setup  ## the property tests with new and many more examples
	@SKEP_FUZZ=long $(BIN)/python -m pytest tests/unit $(ARGS)

load-long: setup  ## updates and drained nodes under load, at least 10,000 requests each; 50 rounds of killed managers
	@SKEP_LONG=1 $(BIN)/python -m pytest -s tests/e2e/test_no_lost_request.py tests/e2e/test_ingress.py \
	  tests/e2e/test_database.py $(ARGS)

net-long: setup  ## networks: 200 changes under load, 20 idle minutes, 1 GiB, all data planes; as root with containers
	@SKEP_NET_LONG=1 $(BIN)/python -m pytest -s tests/e2e/test_networks*.py tests/e2e/test_chapter1*.py $(ARGS)

clean:  ## remove .venv and what the tools leave behind
	@rm -rf .venv build dist *.egg-info .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	@find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
