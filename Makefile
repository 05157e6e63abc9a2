# Each target sets itself up in .venv on a fresh machine.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
OLDEST ?= build/oldest
# Or mamba, or conda.
CONDA ?= micromamba
RUN ?= runs/demo
export OMP_NUM_THREADS ?= 1
# A test run starts many processes; without bytecode on disk each of them compiles everything again.
unexport PYTHONDONTWRITEBYTECODE
# One more than the cores, because tests also wait; each further process would load torch and collect once more.
TESTS_AT_ONCE ?= $(shell echo $$((1 + $$(getconf _NPROCESSORS_ONLN))))
PYTEST = $(BIN)/python -m pytest -q --numprocesses $(TESTS_AT_ONCE) --maxprocesses 8 --dist worksteal $(OPTIONS)

.PHONY: help demo test test-changed test-all test-device test-oldest slow properties check lint docs mutants bench quality chaos soak clean

help:
	@echo "make demo        a small real run: three workers, samples, a report, a verdict (a few minutes after the set-up)"
	@echo "make test        the quick tier of the tests (under three minutes on two cores)"
	@echo "make test-changed all tiers, for the folders that differ from main (or from BASE=COMMIT)"
	@echo "make test-all    all three tiers, also the extended one that CI leaves out (an hour or more)"
	@echo "make slow        the long tier: tests that start processes or servers, or compute for long"
	@echo "make test-device the tests on an accelerator: a simulated one, or with DEVICE=cuda (or mps, xpu) a real one"
	@echo "make test-oldest training and some tests with the oldest Python and libraries of setup.cfg (needs $(CONDA))"
	@echo "make properties  the property tests with four times the examples"
	@echo "make check       make lint, make docs and make test"
	@echo "make lint        formatting, lint, types and import contracts"
	@echo "make docs        the documentation as a site in build/site, strict"
	@echo "make mutants     realistic bugs in copies of the code, each of which a test must catch"
	@echo "make bench       the benchmarks, one after the other, with nothing else running (about half an hour, more with DEGAN_TEST_DATA)"
	@echo "make quality     image quality against bytes sent (hours; you can stop it and start it again)"
	@echo "make chaos       every fault of the table, injected into real workers (about an hour on two cores)"
	@echo "make soak        an hour with a random fault a minute, and a run without any to compare"
	@echo "make clean       remove what the other targets made (the virtual environment and $(RUN))"

# torch and torchvision come together, so that their versions fit. The demo installs no tool of the tests: on a new
# Python some of these may have no wheel yet.
$(VENV)/demo-ready: setup.cfg pyproject.toml
	@echo "== setting up $(VENV): torch, torchvision, redis and the rest (a few minutes, once)"
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --upgrade pip
	$(BIN)/python -m pip install --quiet --prefer-binary --editable '.[demo]'
	@touch $@

$(VENV)/ready: $(VENV)/demo-ready
	@echo "== adding the tools for tests and docs to $(VENV)"
	$(BIN)/python -m pip install --quiet --editable '.[demo,test,docs]'
	@touch $@

$(OLDEST)/ready: setup.cfg tests/support/oldest.py
	@echo "== setting up $(OLDEST): the oldest Python and libraries that setup.cfg allows"
	rm -rf $(OLDEST)
	set -f; pins=$$($(PYTHON) -m tests.support.oldest conda) && \
	$(CONDA) create --yes --quiet --prefix $(abspath $(OLDEST)) --override-channels --channel conda-forge pip $$pins
	$(OLDEST)/bin/python -m pip install --quiet --prefer-binary --editable '.[demo,export]' \
		$$($(PYTHON) -m tests.support.oldest pip) pytest pytest-timeout hypothesis
	$(OLDEST)/bin/python -m tests.support.oldest check
	@touch $@

demo: $(VENV)/demo-ready
	@echo "== three workers, each with some of the digits only, train on this machine; look at $(RUN)/report.html"
	rm -rf $(RUN)
	$(BIN)/degan local digits --out $(RUN)

test: $(VENV)/ready
	@echo "== the quick tier"
	$(PYTEST) --tier=quick

BASE ?= main
test-changed: $(VENV)/ready
	@tests=$$($(BIN)/python -m tests.support.changed $(BASE)) || exit 2; \
	echo "== all tiers of: $${tests:-nothing, as no change since $(BASE) has tests}"; \
	[ -z "$$tests" ] || $(PYTEST) --tier=all --timeout 1800 $$tests

# CI has run the quick tier already, and passes TIER=long.
TIER ?= all
test-all: $(VENV)/ready
	@echo "== tier: $(TIER)"
	$(PYTEST) --tier=$(TIER) --timeout 1800

slow:
	$(MAKE) test-all TIER=long

test-device: $(VENV)/ready
	@echo "== the tests on the device: $(or $(DEVICE),simulated)"
	DEGAN_TEST_DEVICE=$(DEVICE) $(PYTEST) --tier=all -m device --timeout 1800

# The installed package, and the tests that reach most of the libraries.
OLDEST_TESTS ?= tests/test_versions.py tests/degan/cli/test_export.py tests/degan/modes/test_oracles.py \
	tests/degan/metrics/test_utility.py tests/degan/data/test_femnist.py tests/peers/codecs \
	tests/degan/features/script/test_trainers.py::test_the_state_of_lightnings_callbacks_resumes
test-oldest: $(OLDEST)/ready
	@echo "== the oldest Python and libraries"
	$(OLDEST)/bin/python -m pytest -q --tier=all -W ignore::DeprecationWarning $(OPTIONS) $(OLDEST_TESTS)

properties: $(VENV)/ready
	@echo "== the property tests with more examples"
	$(PYTEST) -m "hypothesis and not slow" --hypothesis-profile thorough --timeout 600

check: lint
	$(MAKE) docs
	$(MAKE) test

lint: $(VENV)/ready
	@echo "== formatting and lint"
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	@echo "== types, for the oldest Python and for this one"
	$(BIN)/mypy
	$(BIN)/mypy --warn-return-any --python-version $$($(BIN)/python -c 'import sys; print(*sys.version_info[:2], sep=".")')
	@echo "== import contracts"
	$(BIN)/lint-imports

# Not --quiet: with that no warning is counted, and strict lets every dead link pass.
docs: $(VENV)/ready
	@echo "== the documentation, strict: a link to what is not there fails"
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict
	@echo "== look at build/site/index.html"

mutants: $(VENV)/ready
	@echo "== the table of tests/mutants: each bug in a copy of the code, with the tests that must fail"
	$(BIN)/python -m tests.mutants

# All of them, also after one that missed a bar; thin_wire needs root, and says so.
bench: $(VENV)/ready
	$(BIN)/python -m pip install --quiet --editable '.[demo,test,docs,bench]'
	$(BIN)/python -m benchmarks

quality: $(VENV)/ready
	@echo "== quality for the bytes sent, on MNIST; DEGAN_TEST_DATA names the folder that holds MNIST/raw"
	$(BIN)/python benchmarks/quality.py --budget-s 3600

chaos: $(VENV)/ready
	@echo "== each fault of docs/reliability.md, done to real workers over real Redis servers; the table also as runs/chaos/chaos.json"
	$(BIN)/python -m tests.chaos

soak: $(VENV)/ready
	@echo "== an hour with a random fault a minute; runs/soak/soak.json and soak.svg"
	$(BIN)/python -m tests.chaos.soak --minutes 60 --workers 4 --seed 7

clean:
	rm -rf $(VENV) $(RUN) build *.egg-info .pytest_cache .ruff_cache .mypy_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
