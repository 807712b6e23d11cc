# Every target works as the first command on a fresh clone: it makes an environment when that is missing or out
# of date. Each Python has its own, in `build`: so .venv belongs to the user, and an interpreter that was
# replaced leaves nothing broken behind. Stamp files live inside, so that removing the folder starts over.

PYTHON ?= python3
VENV := build/venv-$(shell $(PYTHON) -c 'import sys; print("%d.%d" % sys.version_info[:2])')
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check --quiet
TEST_ARGS ?=
RULES := tests/unit/test_architecture.py tests/unit/test_generate_sync.py
IN_PARALLEL := --numprocesses logical --dist loadgroup --no-loadscope-reorder $(RULES:%=--ignore=%)
BENCH_ARGS ?=
SEEDS ?= 300
SIMULATE_ARGS ?=
JEPSEN_ARGS ?=
MUTATE_ARGS ?=

.DEFAULT_GOAL := help
.PHONY: help demo check unit-tests test compatible package pins simulate jepsen mutate coverage docs generate screenshot lint format bench bench-dask celery-suites clean

help: ## Show the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(VENV)/.installed ## Ten workers share objects while the leader is killed
	$(BIN)/raftcoord demo

check test unit-tests jepsen: export PYTHONDONTWRITEBYTECODE = # processes begin in half the time with compiled modules
check: $(VENV)/.installed ## For every day: lint, types, unit tests and transcripts, in two minutes
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target lint unit-tests

unit-tests: $(VENV)/.installed
	$(BIN)/python -m pytest --quiet $(IN_PARALLEL) tests/unit tests/transcripts

test: $(VENV)/.installed ## Run all tests but the rules of `make lint` (TEST_ARGS="tests/unit -k frames" selects)
	$(BIN)/python -m pytest $(or $(TEST_ARGS),$(IN_PARALLEL))

compatible: $(VENV)/.created ## A few tests with the lowest releases of all dependencies, and with each Python there is
	.ci/compatible $(BIN)/python $(VENV)/compatible

package: $(VENV)/.created ## Build what can be published, install it, and check the files in cluster/
	.ci/package $(BIN)/python $(VENV)/package

pins: $(VENV)/.created ## Choose the newest releases of the packages in the image
	.ci/pins $(BIN)/python $(VENV)/package

simulate: $(VENV)/.installed ## Whole clusters under fresh seeds, and under all that ever failed (SEEDS=1000 runs more)
	$(BIN)/raftcoord-sim --seeds $(SEEDS) --also tests/simulation/seeds.txt $(SIMULATE_ARGS)

jepsen: $(VENV)/.installed ## Real replicas under real faults, 21 runs, most of 50 s (JEPSEN_ARGS="--time-limit 10" is quicker)
	$(BIN)/python -m jepsen_tests matrix --diagonal --time-limit 50 $(JEPSEN_ARGS)

mutate: $(VENV)/.installed ## Change the code a little: does any test notice? (MUTATE_ARGS="--changed main" for your change)
	PYTHONPATH=.ci $(BIN)/python -m mutation $(MUTATE_ARGS)

coverage: $(VENV)/.installed ## What of consensus and machine the simulation reaches (SEEDS=300)
	$(BIN)/coverage run --branch --include='raftcoord/storage/*,raftcoord/members/*,raftcoord/peers/*,raftcoord/raft/*,raftcoord/machine/*' \
		$(BIN)/raftcoord-sim --seeds $(SEEDS) --first-seed 1 --jobs 1
	$(BIN)/coverage report --show-missing --skip-empty

docs: $(VENV)/.installed-docs ## Build the manual as a site, in build/site
	$(BIN)/python -m sphinx --quiet --fail-on-warning --keep-going --jobs auto docs build/site

generate: $(VENV)/.installed ## Write all that comes from other code: synchronous objects, public names, pages (CHECK=1 only checks)
	$(BIN)/python .ci/generate_sync.py $(if $(CHECK),--check)

screenshot: $(VENV)/.installed ## Retake the screenshot of `raftcoord ui` after a change to its page (needs chromium)
	$(BIN)/python .ci/screenshot.py

lint: $(VENV)/.installed ## Check format, lint rules, types, imports, sizes and generated files
	$(BIN)/python .ci/generate_sync.py --check
	$(BIN)/python .ci/screenshot.py --check
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	.ci/types $(BIN)/mypy
	$(BIN)/python -m pytest --quiet $(RULES)

format: $(VENV)/.installed ## Rewrite the sources in the project's format
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

bench: $(VENV)/.installed-bench ## Measure, side by side with etcd, and with ZooKeeper and Redis if installed (BENCH_ARGS="sets" selects)
	$(BIN)/python -m benchmarks $(BENCH_ARGS)

bench-dask: $(VENV)/.installed-bench ## Measure raftcoord.dask side by side with Dask's own objects (BENCH_ARGS="calls" selects)
	$(BIN)/python -m benchmarks.dask $(BENCH_ARGS)

celery-suites: $(VENV)/.installed-bench ## The tests of Celery and kombu, on Redis and on raftcoord (CELERY=CLONE KOMBU=CLONE)
	$(PIP) install pydantic pytest-rerunfailures
	$(BIN)/python .ci/celery_suites.py $(if $(CELERY),--celery $(CELERY)) $(if $(KOMBU),--kombu $(KOMBU))

clean: ## Remove all that these targets have made
	rm -rf build .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/.created:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "$(PYTHON) is not Python 3.11 or later; choose one: make PYTHON=python3.12 …" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' \
		|| { echo "$(PYTHON) cannot make environments. On Debian: apt-get install python3-venv" >&2; exit 1; }
	$(PYTHON) -m venv $(VENV)
	@touch $@

$(VENV)/.installed: $(VENV)/.created pyproject.toml
	$(PIP) install --editable ".[dev]"
	@touch $@

$(VENV)/.installed-docs: $(VENV)/.installed
	$(PIP) install --editable ".[docs]"
	@touch $@

$(VENV)/.installed-bench: $(VENV)/.installed
	$(PIP) install --editable ".[bench]"
	@touch $@
