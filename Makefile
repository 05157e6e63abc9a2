# Each target sets itself up in .venv on a fresh machine.
MIN_PYTHON := $(shell cat .python-version)
PYTHON ?= $(shell command -v python$(MIN_PYTHON) || command -v $(NEWEST_PYTHON) || echo python3)
IS_NEW_ENOUGH = -c 'import sys; sys.exit(sys.version_info < tuple(map(int, "$(MIN_PYTHON)".split("."))))'
VENV ?= .venv
BIN := $(VENV)/bin
OLDEST ?= build/oldest
NEWEST ?= build/newest
NEWEST_PYTHON ?= python3.15
# A file of exact versions, as .ci/run passes; without it pip takes the newest ones.
CONSTRAINTS ?=
INSTALL = $(BIN)/python -m pip install --quiet $(PIP_OPTIONS) $(addprefix --constraint ,$(CONSTRAINTS))
RUN ?= runs/demo
export OMP_NUM_THREADS ?= 1
# A test run starts many processes; without bytecode on disk each of them compiles everything again.
unexport PYTHONDONTWRITEBYTECODE
# The tests of `make test`: quick, ci, full, release or all.
TIER ?= quick
MARKERS_quick := not slow and not release
MARKERS_ci := not release
MARKERS_full := not release or full
MARKERS_release := release
MARKERS_all := release or not release
MARKERS = $(or $(MARKERS_$(TIER)),$(error there is no tier "$(TIER)"; choose quick, ci, full, release or all))
# The quick tier computes, so it gets a process per core. The other tests also wait, and get two.
TESTS_AT_ONCE ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) * $(if $(filter quick,$(TIER)),1,2))))
# A process takes whole files, whose tests share their runs, in the order of tests/conftest.py.
PYTEST = $(BIN)/python -m pytest -q --timeout 1800 -n $(TESTS_AT_ONCE) --maxprocesses 8 --dist loadfile --no-loadscope-reorder
# The simulator's first seed, and the one after its last.
SEEDS ?= 0 10000
REGROUPINGS ?= 200

.PHONY: help demo test test-ci test-changed test-release test-benchmarks test-device test-oldest test-newest \
	release audit constraints properties check lint docs mutants simulate bench quality chaos soak clean

help:
	@echo "make demo        three workers with three or four digits each train one GAN that draws all ten (about two minutes after the set-up)"
	@echo "make test        the quick tier of the tests (under four minutes on two cores); TIER=ci, full, release or all selects another"
	@echo "make test-ci     make test TIER=ci: all tests that CI runs"
	@echo "make test-changed these and the costly tests, for the folders that differ from main (or from BASE=COMMIT)"
	@echo "make release     CI, all costly and learning tests and a share of each longer check, or only STAGES='mutants audit' (hours; run it again to continue)"
	@echo "make test-release the tests that are marked release, without the benchmarks"
	@echo "make test-benchmarks a short run of every benchmark"
	@echo "make test-newest lint and CI's tests with $(NEWEST_PYTHON) and the newest libraries"
	@echo "make constraints write the newest versions of the libraries into the constraints of CI"
	@echo "make audit       look for known vulnerabilities in the installed libraries"
	@echo "make test-device the tests on an accelerator: a simulated one, or with DEVICE=cuda (or mps, xpu) a real one"
	@echo "make test-oldest training and some tests with the oldest Python and libraries of setup.cfg"
	@echo "make properties  the property tests with four times the examples"
	@echo "make check       make lint, make docs and make test"
	@echo "make lint        formatting, lint, types and import contracts"
	@echo "make docs        the documentation as a site in build/site, strict"
	@echo "make mutants     realistic bugs in copies of the code, each of which a test must catch"
	@echo "make simulate    10,000 seeds of faults under a virtual clock (about two hours on two cores)"
	@echo "make bench       the speed benchmarks, one after the other, with nothing else running"
	@echo "make quality     image quality against bytes sent (hours; you can stop it and start it again)"
	@echo "make chaos       every fault of the table, injected into real workers (about an hour on two cores)"
	@echo "make soak        an hour with a random fault a minute, and a run without any to compare"
	@echo "make clean       remove what the other targets made (the virtual environment and $(RUN))"

# torch and torchvision come together, so that their versions fit. The demo installs no tool of the tests: on a new
# Python some of these may have no wheel yet. `venv` keeps the interpreter of an existing environment.
$(VENV)/demo-ready: setup.cfg pyproject.toml
	@$(PYTHON) $(IS_NEW_ENOUGH) || \
		{ echo "$(PYTHON) is not Python $(MIN_PYTHON) or newer; install one (docs/versions.md), or pass PYTHON=PATH" >&2; exit 2; }
	@[ ! -e $(BIN)/python ] || $(BIN)/python $(IS_NEW_ENOUGH) || \
		{ echo "$(VENV) has an older Python than $(MIN_PYTHON); remove that folder" >&2; exit 2; }
	@echo "== setting up $(VENV): torch, torchvision, redis and the rest (a few minutes, once)"
	$(PYTHON) -m venv $(VENV)
	$(INSTALL) --upgrade pip
	$(INSTALL) --prefer-binary --editable '.[demo]'
	@touch $@

$(VENV)/ready: $(VENV)/demo-ready
	@echo "== adding the tools for tests and docs to $(VENV)"
	$(INSTALL) --editable '.[demo,test,docs]'
	@touch $@

$(VENV)/bench-ready: $(VENV)/ready
	$(INSTALL) --editable '.[demo,test,docs,bench]'
	@touch $@

$(OLDEST)/ready: setup.cfg tests/support/oldest.py
	@echo "== setting up $(OLDEST): the oldest Python and libraries that setup.cfg allows"
	rm -rf $(OLDEST)
	$(PYTHON) -m venv $(OLDEST)
	$(OLDEST)/bin/python -m pip install --quiet --prefer-binary --editable '.[demo,test]' $$($(PYTHON) -m tests.support.oldest pins)
	$(OLDEST)/bin/python -m tests.support.oldest check
	@touch $@

demo: $(VENV)/demo-ready
	@echo "== each of three workers sees only three or four digits, and their generator learns all ten; look at $(RUN)/report.html"
	rm -rf $(RUN)
	$(BIN)/degan local digits-gradients --out $(RUN)

test: $(VENV)/ready
	@echo "== the tests of the tier $(TIER)"
	$(PYTEST) -m "$(MARKERS)" $(OPTIONS)

test-ci:
	$(MAKE) test TIER=ci

BASE ?= main
test-changed: $(VENV)/ready
	@tests=$$($(BIN)/python -m tests.support.changed $(BASE)) || exit 2; \
	echo "== the full tier of: $${tests:-nothing, as no change since $(BASE) has tests}"; \
	[ -z "$$tests" ] || $(PYTEST) -m "$(MARKERS_full)" $(OPTIONS) $$tests

release:
	@$(PYTHON) -m tests.release $(addprefix --seed ,$(SEED)) $(STAGES)

test-release: TIER = release
test-release: $(VENV)/ready
	@echo "== the tests that are marked release"
	$(PYTEST) -m release -rfEs --durations=20 --ignore tests/benchmarks $(OPTIONS)

test-benchmarks: $(VENV)/bench-ready
	@echo "== a short run of every benchmark"
	$(PYTEST) --dist worksteal -m release -rfEs --durations=20 $(OPTIONS) tests/benchmarks

test-newest: TIER = ci
test-newest:
	@echo "== $(NEWEST_PYTHON) and the newest libraries, in $(NEWEST)"
	rm -rf $(NEWEST)
	$(MAKE) --keep-going PYTHON=$(NEWEST_PYTHON) VENV=$(NEWEST) CONSTRAINTS= PIP_OPTIONS=--no-compile TIER=$(TIER) lint docs test

# PyTorch's build depends on the machine, and brings its own CUDA libraries. So it only gets an upper bound.
constraints:
	rm -rf $(NEWEST)
	$(MAKE) VENV=$(NEWEST) CONSTRAINTS= PIP_OPTIONS=--no-compile $(NEWEST)/ready
	{ echo "# The versions that CI installs, for Python $$(cat .python-version) on Linux. Written by make constraints."; \
	$(NEWEST)/bin/python -m pip list --format freeze --exclude degan | \
	sed -E '/^(nvidia-|cuda-|triton=)/d; s/^(torch|torchvision)==([^+]*).*/\1<=\2/'; } > .ci/constraints.txt

audit: $(VENV)/ready
	@echo "== known vulnerabilities of the libraries in $(VENV)"
	$(BIN)/python -m tests.audit

test-device: $(VENV)/ready
	@echo "== the tests on the device: $(or $(DEVICE),simulated)"
	DEGAN_TEST_DEVICE=$(DEVICE) $(PYTEST) -m device $(OPTIONS)

# The installed package, the tests that reach most of the libraries, and those that need TorchScript.
OLDEST_TESTS ?= tests/test_versions.py tests/degan/cli/test_export.py tests/degan/modes/test_oracles.py \
	tests/degan/metrics/test_utility.py tests/degan/data/test_femnist.py tests/peers/codecs \
	tests/degan/features/script/test_trainers.py::test_the_state_of_lightnings_callbacks_resumes \
	tests/degan/trained/prediction/test_files.py tests/degan/trained/prediction/test_custom.py tests/degan/models/test_endings.py \
	tests/degan/training/test_own_networks.py::test_a_network_of_torchscript_trains \
	tests/examples/test_own_loop.py::test_one_worker_that_resumes_ends_as_the_plain_script
test-oldest: $(OLDEST)/ready
	@echo "== the oldest Python and libraries"
	$(OLDEST)/bin/python -m pytest -q -m "" -W ignore::DeprecationWarning $(OPTIONS) $(OLDEST_TESTS)

properties: $(VENV)/ready
	@echo "== the property tests with more examples"
	$(PYTEST) -m hypothesis --hypothesis-profile thorough $(OPTIONS)

check: lint
	$(MAKE) docs
	$(MAKE) test

lint: $(VENV)/ready
	@echo "== formatting and lint"
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	@echo "== types"
	$(BIN)/mypy
	@echo "== import contracts"
	$(BIN)/lint-imports
	@echo "== the mutants still fit the code"
	$(BIN)/python -m tests.mutants --fit

# Not --quiet: with that no warning is counted, and strict lets every dead link pass.
docs: $(VENV)/ready
	@echo "== the documentation, strict: a link to what is not there fails"
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict
	@echo "== look at build/site/index.html"

mutants: $(VENV)/ready
	@echo "== the table of tests/mutants: each bug in a copy of the code, with the tests that must fail"
	$(BIN)/python -m tests.mutants $(OPTIONS)

simulate: $(VENV)/ready
	$(BIN)/python -m tests.simulator $(SEEDS)
	DEGAN_REGROUPINGS=$(REGROUPINGS) DEGAN_FIRST_SEED=$(firstword $(SEEDS)) $(PYTEST) --dist load -m "" tests/simulator/test_regrouping.py

# All of them, also after one that missed a bar; thin_wire needs root, and says so.
bench: $(VENV)/bench-ready
	$(BIN)/python -m benchmarks

quality: $(VENV)/ready
	@echo "== quality for the bytes sent, on MNIST; DEGAN_TEST_DATA names the folder that holds MNIST/raw"
	$(BIN)/python -m benchmarks.partial_exchange.quality --budget-s 3600

chaos: $(VENV)/ready
	@echo "== each fault of tests/chaos/README.md, done to real workers over real Redis servers; the table also as runs/chaos/chaos.json"
	$(BIN)/python -m tests.chaos $(OPTIONS)

soak: $(VENV)/ready
	@echo "== random faults in one run, by default for an hour; runs/soak/soak.json and soak.svg"
	$(BIN)/python -m tests.chaos.soak $(OPTIONS)

clean:
	rm -rf $(VENV) $(RUN) build *.egg-info .pytest_cache .ruff_cache .mypy_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
