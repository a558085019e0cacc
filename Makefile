# Common tasks for developers and for operators of a local cluster.

# Some tests run Python as another user, who may be unable to follow a version manager's links in root's home directory.
PYTHON ?= $(shell python3 -c 'import os, shlex, sys; print(shlex.quote(os.path.realpath(sys.executable)))' || echo python3)
BIN := .venv/bin
LINTERS := .venv/linters/bin
INSTALL := $(PYTHON) -B deploy/environment.py
# Each target installs only the packages that it needs. These files record which groups are installed.
FOR_RUN := .venv/.installed-run
FOR_TEST := .venv/.installed-test
FOR_CHECK := .venv/.installed-check
FOR_LINT := .venv/.installed-linters
# A second environment, with the Python on which the packages run.
SYSTEM := .venv/system

.PHONY: help setup system-python privileges up down test bench check format api samples site site-tools search package release lock clean
.DEFAULT_GOAL := help

help:  ## show this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "  make %-12s %s\n", $$1, $$2}'
	@$(PYTHON) -B -m tests.suites

setup: $(FOR_CHECK)  ## create .venv with Skep, the test tools and the linters
	@if command -v micromamba >/dev/null; then $(MAKE) --silent $(FOR_LINT); else \
	  echo "skipping the linters in deploy/linters.txt: install micromamba before you run 'make check'"; fi

$(FOR_RUN): constraints.txt pyproject.toml
	@$(INSTALL) run
	@touch $@

$(FOR_TEST): $(FOR_RUN)
	@$(INSTALL) test
	@touch $@

# mypy also checks the tests, so it needs their packages.
$(FOR_CHECK): $(FOR_TEST)
	@$(INSTALL) check
	@touch $@

$(FOR_LINT): deploy/linters.txt | $(FOR_RUN)
	@command -v micromamba >/dev/null || { echo "micromamba is required to install the linters in $<" >&2; exit 1; }
	@echo "installing the linters in $<"
	@rm -rf .venv/linters
	@micromamba create --quiet --yes --prefix "$(CURDIR)/.venv/linters" --override-channels --channel conda-forge --file $<
	@touch $@

system-python: $(SYSTEM)/.installed

$(SYSTEM)/.installed: constraints.txt pyproject.toml | $(FOR_RUN)
	@for group in run test; do VENV_DIRECTORY=$(SYSTEM) /usr/bin/python3 -B deploy/environment.py $$group || exit; done
	@touch $@

# As root, Skep isolates tasks in namespaces, and does not run them without.
privileges:
	@[ "$$(id -u)" != 0 ] || unshare --mount --propagation unchanged true || { \
	  echo "root cannot create namespaces here; use an ordinary user, or a privileged container" >&2; exit 1; }

up: privileges $(FOR_RUN)  ## start a local cluster and deploy the example; ARGS="..." is passed to `skep local up`
	@$(BIN)/skep local up examples/timecheck.yaml $(ARGS)

down: $(FOR_RUN)  ## stop the local cluster and remove its data
	@$(BIN)/skep local down $(ARGS)

test: $(if $(SUITE)$(ARGS),,privileges) $(FOR_TEST)  ## run the fast tests, or SUITE="name ..."; ARGS="..." is passed to pytest; RECORD=1 records the results
	@$(BIN)/python -m tests.run $(if $(filter-out 0,$(RECORD)),--record) $(SUITE) -- $(ARGS)

bench: system-python  ## run the benchmarks on an idle machine and update their tables in docs/; ARGS="store net" selects some
	@$(SYSTEM)/bin/python -m bench $(ARGS)

# Shell scripts are found by their shebang, because most have no extension.
check: $(FOR_CHECK) $(FOR_LINT)  ## check formatting, types and import layers, and lint Python, JavaScript, shell and workflows
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(LINTERS)/oxlint --deny-warnings --format=unix
	@find . \( -path ./.git -o -path ./.venv -o -path ./build -o -path ./dist \) -prune -o -type f -exec \
	  awk 'FNR == 1 && /^#!.*sh( |$$)/ { print FILENAME } { nextfile }' {} + | xargs $(LINTERS)/shellcheck --format=gcc
	@$(BIN)/python -m tests.embedded_scripts $(LINTERS)/shellcheck
	@$(LINTERS)/actionlint -shellcheck $(LINTERS)/shellcheck .github/workflows/*.yml
	@$(BIN)/mypy --strict -p skep -p tests -p bench
	@$(BIN)/lint-imports --no-logo

format: $(FOR_CHECK)  ## format the code and apply the linter's safe fixes
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format .

api: $(FOR_RUN)  ## generate proto/skep/v1/*.proto from the types in skep/domain
	@$(BIN)/python -m skep.api.protofiles

samples: $(FOR_TEST)  ## regenerate this version's samples in tests/data, as root; see tests/data/README.md
	@$(BIN)/python -m tests.samples $(ARGS)

site-tools: $(FOR_RUN)
	@command -v npm >/dev/null || deploy/apt-install npm
	@$(INSTALL) site

site: site-tools  ## build the website from docs/ into build/site/index.html
	@$(BIN)/python deploy/site/build.py

search: site-tools  ## print the site's first three search results for each line of the file ARGS
	@$(BIN)/python deploy/site/search.py $(ARGS)

package: $(FOR_RUN)  ## build packages for amd64 and arm64 in dist/; ARGS="--arch amd64" builds one
	@$(BIN)/python deploy/package/build.py $(ARGS)

release: $(FOR_TEST)  ## build release VERSION=X in dist/X, signed with GPG key KEY=ID; ARGS=--trial needs no test record
	@$(BIN)/python deploy/release/build.py "$(VERSION)" --key "$(KEY)" $(ARGS)

COMPILE := $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-header

lock: $(FOR_RUN)  ## pin the dependencies in pyproject.toml; ARGS=--upgrade selects the latest versions
	@cp constraints.txt constraints.new
	@$(COMPILE) --extra node --extra build --extra test --extra check --output-file constraints.new $(ARGS) pyproject.toml
	@{ echo '# Every package that Skep and its tools need, pinned by hash. Made by `make lock`; do not edit.'; \
	  cat constraints.new; } > constraints.txt
	@cp deploy/site/constraints.txt constraints.new
	@$(BIN)/python -c 'import tomllib; \
	  print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["site"], sep="\n")' | \
	  $(COMPILE) --constraint constraints.txt --output-file constraints.new $(ARGS) -
	@{ echo '# What `make site` needs, pinned by hash. Made by `make lock`; do not edit.'; \
	  cat constraints.new; } > deploy/site/constraints.txt
	@rm constraints.new

clean:  ## remove .venv, build output and caches
	@rm -rf .venv build dist *.egg-info .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	@find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
