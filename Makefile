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

.PHONY: help setup up down test bench check format api site package release lock clean
.DEFAULT_GOAL := help

help:  ## show this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "  make %-12s %s\n", $$1, $$2}'
	@$(PYTHON) -B -m tests.suites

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

test: setup  ## run the fast tests, or SUITE="name ..."; ARGS="..." goes to pytest
	@$(BIN)/python -m $(if $(SUITE)$(if $(ARGS),,fast),tests.run $(SUITE) --,pytest) $(ARGS)

bench: setup  ## on a quiet machine: run all benchmarks, and write their tables in docs/; ARGS="store net" runs some
	@$(BIN)/python -m bench $(ARGS)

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

package: setup  ## build packages for amd64 and arm64 in dist/; ARGS="--arch amd64" builds one
	@$(BIN)/python deploy/package/build.py $(ARGS)

release: setup  ## all files of release VERSION=X in dist/X, signed with KEY=ID of gpg; ARGS=--trial: without tests
	@$(BIN)/python deploy/release/build.py "$(VERSION)" --key "$(KEY)" $(ARGS)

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

clean:  ## remove .venv and what the tools leave behind
	@rm -rf .venv build dist *.egg-info .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	@find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
