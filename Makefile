# Common tasks for developers and for operators of a local cluster.

# Prefer Debian's Python, which Skep's packages also use. It is about 12% faster than the unoptimized builds that are
# often on the PATH.
PYTHON ?= $(shell /usr/bin/python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo /usr/bin/python3 || echo python3)
BIN := .venv/bin
STAMP := .venv/.made-from-constraints
# With --quiet given twice, pip prints only errors.
PIP := $(BIN)/python -m pip --quiet --quiet --disable-pip-version-check
# Use the system's CA certificates if there are any, since they may include a proxy's. Errors from uv are suppressed,
# because pip is the fallback and reports them.
UV := $(BIN)/uv pip install --python $(BIN)/python --no-build-isolation \
  $(if $(wildcard /etc/ssl/certs/ca-certificates.crt),--system-certs)

.PHONY: help setup up down test bench check format api samples site site-tools search package release lock clean
.DEFAULT_GOAL := help

help:  ## show this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "  make %-12s %s\n", $$1, $$2}'
	@$(PYTHON) -B -m tests.suites

setup: $(STAMP)  ## create .venv with Skep and the tools pinned in constraints.txt

# PySyncObj has only a source distribution. The pinned tools that build it and Skep are installed first, and build
# isolation is disabled so that no newer setuptools is fetched. uv installs the rest, in 3 s instead of pip's 40 s. If
# uv fails, for example because only pip is configured with the package index, pip takes over.
$(STAMP): constraints.txt pyproject.toml
	@$(PYTHON) -m ensurepip --version >/dev/null 2>&1 || { \
	  if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	    echo "installing python3-venv"; \
	    { apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y python3-venv; } >/dev/null; \
	  else \
	    echo "Python's venv module is missing; run: sudo apt-get install python3-venv" >&2; exit 1; \
	  fi; }
	@$(BIN)/python -c '' 2>/dev/null || { echo "creating .venv"; $(PYTHON) -m venv --clear .venv; }
	@echo "installing the packages pinned in constraints.txt"
	@awk '/^[a-z]/ { wanted = /^(packaging|setuptools|uv|wheel)==/ } wanted' constraints.txt | $(PIP) install --require-hashes -r /dev/stdin
	@$(UV) --require-hashes -r constraints.txt 2>/dev/null || \
	  $(PIP) install --no-compile --require-hashes --no-build-isolation -r constraints.txt
	@# Use a path in a .pth file, because the default import hook takes longer to load than Python itself.
	@$(UV) --no-deps --config-setting editable_mode=compat -e . 2>/dev/null || \
	  $(PIP) install --no-deps --no-build-isolation --config-settings editable_mode=compat -e .
	@# Compile once for all future processes, because some environments disable writing bytecode.
	@# Unlike pip, use all CPUs. Like pip, silently skip files that are meant for other Python versions.
	@# Skip packages that Skep does not load: pip is done, mypy is native code, and Pygments only colors failures.
	@$(BIN)/python -m compileall -qq -j 0 -x '/(pip|setuptools|mypyc?|pygments)/' .venv/lib skep manager worker netproxy || true
	@touch $@

up: setup  ## start a local cluster and deploy the example; ARGS="..." is passed to `skep local up`
	@$(BIN)/skep local up examples/timecheck.yaml $(ARGS)

down: setup  ## stop the local cluster and remove its data
	@$(BIN)/skep local down $(ARGS)

test: setup  ## run the fast tests, or SUITE="name ..."; ARGS="..." is passed to pytest; RECORD=1 records the results
	@$(BIN)/python -m tests.run $(if $(filter-out 0,$(RECORD)),--record) $(SUITE) -- $(ARGS)

bench: setup  ## run the benchmarks on an idle machine and update their tables in docs/; ARGS="store net" selects some
	@$(BIN)/python -m bench $(ARGS)

# Shell scripts are found by their shebang, because most have no extension.
check: setup  ## check formatting, types and import layers, and lint Python, JavaScript and shell scripts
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

api: setup  ## generate proto/skep/v1/*.proto from the types in skep/domain
	@$(BIN)/python -m skep.api.protofiles

samples: setup  ## regenerate this version's samples in tests/data, as root; see tests/data/README.md
	@$(BIN)/python -m tests.samples $(ARGS)

site-tools: setup
	@command -v npm >/dev/null || deploy/apt-install npm
	@$(UV) --require-hashes -r deploy/site/constraints.txt 2>/dev/null || \
	  $(PIP) install --require-hashes -r deploy/site/constraints.txt

site: site-tools  ## build the website from docs/ into build/site/index.html
	@$(BIN)/python deploy/site/build.py

search: site-tools  ## print the site's first three search results for each line of the file ARGS
	@$(BIN)/python deploy/site/search.py $(ARGS)

package: setup  ## build packages for amd64 and arm64 in dist/; ARGS="--arch amd64" builds one
	@$(BIN)/python deploy/package/build.py $(ARGS)

release: setup  ## build release VERSION=X in dist/X, signed with GPG key KEY=ID; ARGS=--trial needs no test record
	@$(BIN)/python deploy/release/build.py "$(VERSION)" --key "$(KEY)" $(ARGS)

# The dependencies of `make site` are pinned separately, because `make setup` installs all of constraints.txt.
COMPILE := $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-header

lock: setup  ## pin the dependencies in pyproject.toml; ARGS=--upgrade selects the latest versions
	@cp constraints.txt constraints.new
	@$(COMPILE) --extra dev --output-file constraints.new $(ARGS) pyproject.toml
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
