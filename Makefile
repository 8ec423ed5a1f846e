# Development tasks; `make help` lists them.
# Prefer the distribution's interpreter: unlike pyenv's default build, it has profile-guided optimization.
find_python = $(shell $(1) -c "import $(2)" 2>/dev/null && echo $(1))
PYTHON ?= $(or $(call find_python,/usr/bin/python3.11,ensurepip),$(call find_python,python3.11,sys),python3.12)
VENV := .venv
BIN := $(VENV)/bin
RUNTIME_STAMP := $(VENV)/.runtime
STAMP := $(VENV)/.installed
SYNC := $(BIN)/python -P workers/host/packages/pip_config.py --quiet --require-hashes --python $(BIN)/python
BUILD_KERNELS := $(BIN)/python -P workers/kernels/build.py
DOCS_VENV := .venv-docs
TOOLS := .tools
JS_TOOLS := $(TOOLS)/javascript
NPM_FLAGS := --ignore-scripts --no-audit --no-fund --no-update-notifier --include=dev --include=optional
# Debian's npm conflicts with other builds of Node.js, which bring their own.
DEBIAN_PACKAGES = $(shell cat deploy/apt.txt) $(if $(shell command -v npm),,npm)
SHELL := /bin/bash
# Folders that `make check` skips, because importing MindSpore and MLflow takes seconds.
SLOW_IMPORTS := tests/numerics tests/e2e tests/nodes tests/conformance tests/cuda
# `make check`, the demo's test and `make test-mechanisms` divide the tests of CI by their markers.
NOT_QUICK := slow or system or postgres or browser or mindspore or ray or cluster or release
NOT_CI := endurance or arm
# Starts the slowest files first; see tests/support/selection/durations.py.
BY_FILE := --dist loadfile --no-loadscope-reorder --durations=25
SAMPLE := --sample
# A sampled case that fails runs every time from then on; see tests/support/selection/failed_cases.py.
SUITE = $(BIN)/pytest -q $(SAMPLE) --record-failures
# Three workers keep two cores busy. A fourth only prolongs each test, and with it the polling of its service.
TEST_WORKERS ?= 3
# Python compiles these large packages only when they are first imported.
RARELY_IMPORTED := /(tests?|plotly|databricks|ray/(rllib|serve|data|train|tune|llm))/
.DEFAULT_GOAL := help
# Without bytecode caching, hundreds of test processes would each recompile every module.
unexport PYTHONDONTWRITEBYTECODE

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 24

# The development packages come first, because they include the kernels' compiler.
setup: $(STAMP) runtime ## install the runtime and development packages into .venv; PYTHON=python3.12 selects the Python

$(STAMP): deploy/requirements.txt $(RUNTIME_STAMP)
	$(SYNC) $<
	@touch $@

runtime: $(RUNTIME_STAMP) ## install only what the muster command and the demo need
ifeq ($(origin PYTHON),command line)
	@test "$$($(PYTHON) -V | cut -d. -f1,2)" = "$$($(BIN)/python -V | cut -d. -f1,2)" || \
	  { echo "$(VENV) already has $$($(BIN)/python -V); run make clean to replace it"; exit 2; }
endif
	@$(BUILD_KERNELS) --check || $(MAKE) --no-print-directory kernels

# The compiler takes 380 MB, so an environment without the development packages has it only during the build.
kernels: $(RUNTIME_STAMP) ## compile the CPU kernels in workers/kernels if their sources have changed
	@echo "Compiling the CPU kernels"
	@folder=$$(mktemp -d -p $(VENV)) && trap 'rm -rf "$$folder"' EXIT && \
	  { $(BIN)/python -c 'import ziglang' 2>/dev/null || $(BIN)/python -m pip install --quiet --disable-pip-version-check \
	    --no-cache-dir --no-compile --require-hashes --target "$$folder" -r deploy/compiler.txt; } && \
	  PYTHONPATH="$$folder" $(BUILD_KERNELS)

# Syncing removes unlisted packages, so an environment with the development packages gets their lock file.
$(RUNTIME_STAMP): deploy/runtime.txt deploy/bootstrap.txt
	@command -v $(PYTHON) >/dev/null || { echo "$(PYTHON) was not found; install Python 3.11 or 3.12 with venv"; exit 2; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info[:2] not in ((3, 11), (3, 12)) and "$(PYTHON) is not Python 3.11 or 3.12; set PYTHON")'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes -r deploy/bootstrap.txt
	$(SYNC) $(if $(wildcard $(STAMP)),deploy/requirements.txt,$<)
	$(BIN)/python -W ignore -m compileall -q -j 0 -x '$(RARELY_IMPORTED)' $(VENV)/lib
	@printf '#!/bin/sh\nPYTHONPATH="%s" exec "%s/python" -P -m api.cli "$$@"\n' "$(CURDIR)" "$(CURDIR)/$(BIN)" > $(BIN)/muster
	@chmod +x $(BIN)/muster
	@touch $@

package: setup ## build the wheels of the full installation and the light client into dist/
	$(BIN)/uv build --quiet --wheel --no-build-isolation --python $(BIN)/python --out-dir dist
	$(BIN)/uv build --quiet --wheel --no-build-isolation --python $(BIN)/python --out-dir dist client

# One resolution serves Python 3.11 and 3.12 on x86-64 and aarch64; tests/deploy/test_platforms.py checks that.
LOCK := $(BIN)/uv pip compile --quiet --generate-hashes --no-emit-index-url --no-header --python-version 3.11 --python-platform x86_64-manylinux_2_28
lock: ## regenerate the lock files from deploy/*.in and deploy/tools/javascript/package.json
	$(LOCK) deploy/requirements-dev.in -o deploy/requirements.txt
	$(LOCK) deploy/requirements.in -c deploy/requirements.txt -o deploy/runtime.txt
	$(LOCK) deploy/cann.in -c deploy/requirements.txt -o deploy/cann.txt
	$(LOCK) deploy/compiler.in -o deploy/compiler.txt
	$(LOCK) deploy/docs.in -o deploy/docs.txt
	npm install --prefix deploy/tools/javascript --package-lock-only --omit-lockfile-registry-resolved $(NPM_FLAGS)

docs: $(DOCS_VENV)/.installed ## build the searchable documentation site into site/, and check its links
	$(DOCS_VENV)/bin/python -m mkdocs build
	@echo "To browse and search the site, run: $(DOCS_VENV)/bin/python -m mkdocs serve"

$(DOCS_VENV)/.installed: deploy/docs.txt
	$(PYTHON) -m venv --clear $(DOCS_VENV)
	$(DOCS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes -r $<
	@touch $@

demo: runtime ## kill two ranks, rescale twice, and compare the weights with an uninterrupted run
	PYTHONPATH=. $(BIN)/python examples/demo.py

demo-npu: cann ## run the demo on emulated Ascend NPUs; needs g++
	@echo "These NPUs are an emulator, not hardware: MindSpore's Ascend plugin runs, and NumPy computes its kernels."
	@node=$$(mktemp -d) && trap 'rm -rf "$$node"' EXIT && \
	  variables=$$(PYTHONPATH=. $(BIN)/python -m tests.cann.node "$$node" --devices 3) && eval "$$variables" && \
	  $(BIN)/python examples/demo.py --device npu

check: setup ## check formatting, lint, types and import contracts, and run the quick tests
	@$(MAKE) --no-print-directory --jobs 2 --output-sync=target lint quick

lint:
	$(BIN)/ruff format --check . && $(BIN)/ruff check .
	$(BIN)/lint-imports
	$(BIN)/mypy

quick:
	$(SUITE) -n logical --dist worksteal -m "not ($(NOT_QUICK) or demo or $(NOT_CI))" $(SLOW_IMPORTS:%=--ignore=%)

lint-js: $(JS_TOOLS)/.installed ## lint and type-check the web UI's JavaScript; needs npm
	$(JS_TOOLS)/node_modules/.bin/biome lint --error-on-warnings api/web/static
	node $(JS_TOOLS)/node_modules/typescript/lib/tsc.js -p jsconfig.json

$(JS_TOOLS)/.installed: deploy/tools/javascript/package.json deploy/tools/javascript/package-lock.json
	@command -v npm >/dev/null || { echo "npm was not found; install Node.js 18 or later with npm"; exit 2; }
	@mkdir -p $(@D) && cp $^ $(@D)
	npm ci --prefix $(@D) $(NPM_FLAGS)
	@touch $@

one: setup ## run selected tests: make one T="tests/unit/service/control/test_regroup.py -k second"
	$(BIN)/pytest -q $(T)

cann: setup ## build the CANN emulator of the tests into .tools/cann; needs g++
	PYTHONPATH=. $(BIN)/python -m tests.cann.build

system: ## install the Debian packages of make test-mechanisms; needs root
	@missing=$$(dpkg-query -W -f='$${Package} $${db:Status-Status}\n' $(DEBIAN_PACKAGES) 2>&1 | grep -v ' installed$$' || true); \
	if [ -n "$$missing" ]; then \
	  if [ $$(id -u) = 0 ]; then apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends $(DEBIAN_PACKAGES); \
	  else echo "needed as root: apt-get install -y $(DEBIAN_PACKAGES)"; exit 2; fi; fi

# Programs that Debian 12 lacks. SeaweedFS is pinned because 4.16 lets several conditional puts of one key succeed.
tools: $(TOOLS)/bin/weed $(TOOLS)/bin/helm ## install SeaweedFS, Helm and a Kubernetes API server from conda-forge into .tools

$(TOOLS)/bin/weed: deploy/tools/seaweedfs.txt
	$(call install_tools,seaweedfs,weed)

$(TOOLS)/bin/helm: deploy/tools/kubernetes.txt
	$(call install_tools,kubernetes,etcd kube-apiserver kubectl helm)

# Arguments: the environment's name, and the programs to link into .tools/bin.
define install_tools
@command -v micromamba >/dev/null || { echo "micromamba was not found; install it as described at" \
  "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"; exit 2; }
rm -rf $(TOOLS)/$(1)
micromamba create --quiet --yes --always-copy --override-channels -c conda-forge -p $(CURDIR)/$(TOOLS)/$(1) --file $<
@mkdir -p $(TOOLS)/bin && for name in $(2); do ln -sf ../$(1)/bin/$$name $(TOOLS)/bin/; done
@touch $@
endef

test: check ## run the checks, the quick tests, and a real job with kills and rescales; needs no root
	$(SUITE) -m "demo and not ($(NOT_CI))" tests/e2e/test_demo.py

test-mechanisms: system setup cann lint-js ## run the rest of CI; needs root and the Git history, and installs Debian packages and PyTorch
	@test $$(id -u) = 0 || { echo "the node and isolation tests need root; run make test-mechanisms as root"; exit 2; }
	$(SUITE) -n $(TEST_WORKERS) $(BY_FILE) -m "($(NOT_QUICK)) and not (demo or $(NOT_CI))"

test-all: ## run make test and make test-mechanisms with every case instead of a sample
	@$(MAKE) --no-print-directory SAMPLE= test test-mechanisms

test-release: system setup ## check that this tree resumes the jobs of earlier releases and reproduces their weights; needs root and the Git history
	$(BIN)/pytest -q --durations=5 -m release tests/migrations tests/e2e/test_upgrade.py

test-arm: system setup $(TOOLS)/aarch64/.installed ## train on aarch64 under emulation, and compare with x86-64; needs Debian 12
	$(BIN)/pytest -q --durations=5 -m arm tests/arm

$(TOOLS)/aarch64/.installed: deploy/runtime.txt tests/arm/create_environment.sh | $(STAMP)
	tests/arm/create_environment.sh $(@D) $(BIN)/python
	@touch $@

$(TOOLS)/slurm/.installed: tests/nodes/unpack_slurm.sh
	$< $(@D)
	@touch $@

# `system` inherits the additional packages, which CI does not need.
test-image endurance: DEBIAN_PACKAGES += buildah debootstrap
test-image: system setup ## build the Dockerfile with Buildah, and run the Compose services from the image; needs root and Debian 12
	$(BIN)/pytest -q --durations=5 tests/deploy/test_built_image.py

# These files load all cores, need 15 GB of memory, or depend on timing.
ALONE := tests/e2e/faults/test_false_alarms.py tests/e2e/recipes/test_large_models.py tests/nodes/test_bad_nodes.py tests/nodes/test_slurm.py tests/nodes/test_soak.py
endurance: system setup tools test-arm $(TOOLS)/slurm/.installed ## run the long tests that CI omits (hours on two cores)
	$(BIN)/pytest -q -n 2 $(BY_FILE) -m endurance $(ALONE:%=--ignore=%)
	$(BIN)/pytest -q -m endurance $(ALONE)
	PYTHONPATH=. $(BIN)/python -m tests.control_plane.simulation --schedules 2000

bench: DEBIAN_PACKAGES = g++ gcc git hey libc6-dev libgomp1
bench: system cann ## run the scoreboard on an idle machine, and update docs/performance.md; ROWS="kill rescale" runs only these rows
	PYTHONPATH=. $(BIN)/python -m benchmarks $(ROWS)

fmt: setup ## format the code and fix lint errors
	$(BIN)/ruff format . && $(BIN)/ruff check --fix .

clean: ## remove the environments, the compiled kernels, the documentation site and caches
	rm -rf $(VENV) $(DOCS_VENV) .venv-torch $(TOOLS) workers/kernels/lib site .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis

.PHONY: help setup runtime kernels package lock docs demo demo-npu check lint lint-js quick one cann system tools test test-mechanisms test-all test-release test-arm test-image endurance bench fmt clean
