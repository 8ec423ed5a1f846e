# The habits of this repository; `make help` lists them.
PYTHON ?= python3.11
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
SHELL := /bin/bash
# Folders without quick tests, whose modules load MindSpore and MLflow for seconds.
LOADS := tests/numerics tests/e2e tests/nodes
HEAVY := mindspore or ray or slow or postgres or browser
SUITE := ($(HEAVY)) and not endurance
.DEFAULT_GOAL := help
# Where this is set, each of the suite's hundreds of processes compiles all of its modules anew.
unexport PYTHONDONTWRITEBYTECODE

help: ## list the habits
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 18

setup: $(STAMP) ## make the environment from the locked, hashed requirements (about 1.2 GB of downloads, 4.2 GB on disk)

$(STAMP): deploy/requirements.txt deploy/bootstrap.txt
	@command -v $(PYTHON) >/dev/null || { echo "$(PYTHON) is not there; install Python 3.11 with venv"; exit 2; }
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes -r deploy/bootstrap.txt
	$(BIN)/python -P workers/host/packages/pip_config.py --quiet --require-hashes --compile-bytecode --python $(BIN)/python deploy/requirements.txt
	@printf '#!/bin/sh\nPYTHONPATH="%s" exec "%s/python" -P -m api.cli "$$@"\n' "$(CURDIR)" "$(CURDIR)/$(BIN)" > $(BIN)/muster
	@chmod +x $(BIN)/muster
	@touch $@

package: setup ## build the wheel of `muster`, for environments of others, into dist/
	$(BIN)/uv build --quiet --wheel --no-build-isolation --python $(BIN)/python --out-dir dist

lock: ## resolve deploy/*.in anew into hashed requirements; runtime.txt is what the image takes
	$(BIN)/uv pip compile --quiet --generate-hashes --no-emit-index-url --no-header deploy/requirements-dev.in -o deploy/requirements.txt
	$(BIN)/uv pip compile --quiet --generate-hashes --no-emit-index-url --no-header deploy/requirements.in -c deploy/requirements.txt -o deploy/runtime.txt

demo: setup ## one job, a killed rank, two rescales: the same weights (a few minutes after set-up)
	PYTHONPATH=. $(BIN)/python examples/demo.py

check: setup ## format, lint, strict types, import contracts, quick tests (less than a minute)
	@$(MAKE) --no-print-directory --jobs 2 --output-sync=target lint quick

lint:
	$(BIN)/ruff format --check . && $(BIN)/ruff check .
	$(BIN)/lint-imports
	$(BIN)/mypy

quick:
	$(BIN)/pytest -q -n logical --dist worksteal -m "not ($(HEAVY) or endurance)" $(LOADS:%=--ignore=%)

one: setup ## one test or a few: make one T="tests/unit/service/test_regroup.py -k second"
	$(BIN)/pytest -q $(T)

system: # what the suite needs from Debian
	@missing=$$(dpkg-query -W -f='$${Package} $${db:Status-Status}\n' $$(cat deploy/apt.txt) 2>&1 | grep -v ' installed$$' || true); \
	if [ -n "$$missing" ]; then \
	  if [ $$(id -u) = 0 ]; then apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends $$(cat deploy/apt.txt); \
	  else echo "needed as root: apt-get install -y $$(tr '\n' ' ' < deploy/apt.txt)"; exit 2; fi; fi

test: system check ## the whole suite
	$(BIN)/pytest -q -n 3 --dist loadfile --no-loadscope-reorder --durations=25 -m "$(SUITE)"

endurance: system setup ## what make test leaves out or shows in a small way: hours of work for two cores
	$(BIN)/pytest -q -n 2 --dist loadfile --no-loadscope-reorder --durations=25 -m endurance
	PYTHONPATH=. $(BIN)/python -m benchmarks.false_alarms --check
	PYTHONPATH=. $(BIN)/python -m tests.control_plane.simulation --schedules 2000

bench: setup ## run the benchmarks in sequence on an idle machine; fails at the end if any missed a goal
	@failed=; for name in operators reduce step checkpoint recovery hang rescale restart goodput traceless profile layouts memory planner predicted control scale api; do \
	  PYTHONPATH=. $(BIN)/python -m benchmarks.$$name --check || failed="$$failed $$name"; done; \
	test -z "$$failed" || { echo "failed or missed a goal:$$failed"; exit 1; }

fmt: setup ## format and sort
	$(BIN)/ruff format . && $(BIN)/ruff check --fix .

clean: ## remove the environment and caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis

.PHONY: help setup package lock demo check lint quick one system test endurance bench fmt clean
