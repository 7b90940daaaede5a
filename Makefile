# Two commands do everything on a Linux host with make: `make run` and `make test`.

# Without PYTHON, ops/environment.sh keeps the environment's Python, or finds a supported one.
PYTHON ?=
VENV ?= .venv
BIN := $(VENV)/bin
$(if $(filter 1,$(words $(VENV))),,$(error VENV must be a path without spaces))

# constraints.txt pins all versions, including build dependencies. CONSTRAINTS= takes the newest that are allowed.
CONSTRAINTS ?= constraints.txt
ENVIRONMENT = PYTHON="$(PYTHON:~/%=$(HOME)/%)" VENV=$(VENV) CONSTRAINTS=$(CONSTRAINTS) sh ops/environment.sh

MAKEFLAGS += --no-print-directory

# Status 5 means that no test ran. That is an error, unless ARGS selects tests of another tier.
ALLOW_EMPTY = $(if $(ARGS),|| { test $$? = 5 && echo 'ARGS selects no test of this tier: see docs/contributing.md'; })

# $(call tests,WORKERS,MARKERS). The files stay in order, because those of a folder share their servers.
tests = $(BIN)/python -m pytest -n $(1) --dist loadfile --no-loadscope-reorder -m '$(2)' $(ARGS) $(ALLOW_EMPTY)

# Each worker would otherwise compile the test files for itself. The run that follows reports any error.
compile_tests = $(BIN)/python -m pytest --collect-only -m '$(1)' $(ARGS) > /dev/null || true

QUICK = not slow and not timed and not full

# Otherwise each pytest process compiles Hypothesis again, and the standard library is compiled into a second cache.
unexport PYTHONDONTWRITEBYTECODE

# The subcommands of `python -m loadtest` that are also targets.
LOAD_TESTS = bench cutover fleet moves neighbours overload restarts soak stack standby

.PHONY: FORCE $(LOAD_TESTS) backup dist test-dist speed docs reference run cluster tenants test test-full test-root test-kubernetes test-systemd lint types types-portable quick-tests proto loadtest worst-step crash damage sim upgrade test-lowest clean help

MAIN_TARGETS = run cluster test docs dist clean
TARGET_LINES = grep -E '^[a-z-]+:.*\#\#' $(MAKEFILE_LIST) | sed -E 's/:.*\#\# /\t/' | expand -t 16

help:  ## this list
	@$(TARGET_LINES) | grep $(MAIN_TARGETS:%=-e '^% ')
	@printf '\nOther commands:\n'
	@$(TARGET_LINES) | grep -v $(MAIN_TARGETS:%=-e '^% ')
	@printf '\nLoad tests (ARGS=--help for options; ETCD=BINARY for stack and cutover). `$(BIN)/python -m loadtest` lists more.\n'
	@$(or $(wildcard $(BIN)/python),$(PYTHON),python3) -m loadtest | sed -n 's/^  //p' | grep $(LOAD_TESTS:%=-e '^% ')

$(VENV)/installed: FORCE
	@$(ENVIRONMENT) install

$(VENV)/installed-test $(VENV)/installed-test-full $(VENV)/installed-docs: FORCE
	@$(ENVIRONMENT) install $(patsubst installed-%,%,$(@F))

run: $(VENV)/installed  ## a member on 127.0.0.1:2379, data in ./default.kvorum
	exec $(BIN)/kvorum $(ARGS)

cluster: $(VENV)/installed  ## three members on 127.0.0.1:2379, 22379 and 32379, data in ./cluster.kvorum
	exec $(BIN)/python -m ops.local_cluster $(ARGS)

tenants: $(VENV)/installed  ## two clusters and a proxy with two keyspace tenants on port 23790, with temporary data
	exec $(BIN)/python -m ops.local_tenants $(ARGS)

test: lint  ## lint, types and the quick tests, JOBS=3 files at a time
	$(MAKE) --jobs=2 types quick-tests

quick-tests: $(VENV)/installed-test
	@$(call compile_tests,$(QUICK))
	$(call tests,$(or $(JOBS),3),$(QUICK))

test-full: $(VENV)/installed-test-full lint types types-portable  ## every test, with all random cases
	export KVORUM_FULL=1; $(call tests,$(or $(JOBS),4),not timed); status=$$?; $(call tests,0,timed) && exit $$status

test-root: $(VENV)/installed-test  ## the tests that need root; MARKERS=EXPRESSION selects fewer
	KVORUM_FULL=1 $(call tests,0,root$(if $(MARKERS), and $(MARKERS)))

# KUBECONFIG is not taken from the environment, where it may name a production cluster.
test-kubernetes: $(VENV)/installed-test  ## the Helm chart on a real cluster: KUBECONFIG=FILE [IMAGE=localhost/kvorum:lab] [POWER_OFF=COMMAND POWER_ON=COMMAND]
	$(if $(filter command,$(origin KUBECONFIG)),,$(error give KUBECONFIG=FILE on the command line))
	KVORUM_TEST_IMAGE=$(or $(IMAGE),localhost/kvorum:lab) $(BIN)/python -m pytest tests/kubernetes --timeout=0 --exitfirst --verbose --verbose --durations=0 $(ARGS)

dist: $(VENV)/installed  ## the wheel, and the archive with its own Python, in DIST=dist; needs micromamba
	$(BIN)/python -m ops.archive.build "$(or $(DIST),dist)"

test-dist: dist  ## the smoke tests and tests/archive, on a new archive
	$(BIN)/python -m tests.archive.run "$(or $(DIST),dist)" -n $(or $(JOBS),3) --dist loadfile -m 'smoke and $(QUICK)' $(ARGS)

speed: $(VENV)/installed-test-full  ## measure a new archive beside ETCD=BINARY, and write the manual's tables and chart; needs Go
	$(if $(ETCD),,$(error give ETCD=BINARY on the command line))
	$(if $(findstring --resume,$(ARGS)),,$(MAKE) dist)
	$(BIN)/python -m loadtest speed --etcd "$(ETCD)" $(ARGS) \
	  "$(or $(DIST),dist)/$$($(BIN)/python -c 'from ops.archive.build import ARCHIVE; print(ARCHIVE)')"

test-systemd: $(VENV)/installed-test  ## the installer on six disposable machines: ARCHIVE=FILE MACHINES=A,B,C,P,Q,G RUN_ON='ssh -l root' POWER_OFF=COMMAND POWER_ON=COMMAND
	$(foreach name,ARCHIVE MACHINES RUN_ON POWER_OFF POWER_ON,$(if $(filter command,$(origin $(name))),,$(error give $(name)= on the command line)))
	KVORUM_TEST_ARCHIVE="$(ARCHIVE)" $(BIN)/python -m pytest tests/systemd --timeout=0 --exitfirst --capture=no --verbose --verbose --durations=0 $(ARGS)

lint: $(VENV)/installed-test  ## ruff: lint and format check
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/installed-test  ## mypy, strict
	$(BIN)/mypy

types-portable: $(VENV)/installed-test  ## mypy for the client and kvorumctl on macOS and Windows
	$(MAKE) --jobs=2 types-on-darwin types-on-win32

# `render` and `register` need POSIX.
types-on-win32: EXCLUDED = --exclude 'fleet/(installation|ownership|register|render|renderer|targets)\.py'

types-on-%:
	$(BIN)/mypy --platform $* --cache-dir .mypy_cache/$* $(EXCLUDED) -p kvorum.client -p kvorum.ctl -p kvorum.etcd3

proto: $(VENV)/installed-test  ## regenerate kvorum/pb from proto/
	$(BIN)/python -m ops.messages

reference: $(VENV)/installed  ## regenerate docs/reference from the source
	$(BIN)/python -m ops.reference

docs: reference $(VENV)/installed-docs  ## build the searchable manual into site/; fails on a broken link or anchor
	$(BIN)/zensical build --clean --strict

# `backup` is not in `make help`, where it would read as a command that makes one.
$(filter-out neighbours,$(LOAD_TESTS)) backup: $(VENV)/installed-test-full
	$(BIN)/python -m loadtest $@ $(if $(filter stack cutover overload,$@),$(if $(ETCD),--etcd $(ETCD))) $(ARGS)

# The search also runs after a row has missed its bound.
neighbours: $(VENV)/installed-test-full
	$(BIN)/python -m loadtest neighbours $(ARGS); rows=$$?; $(if $(ARGS),,$(BIN)/python -m tests.worst_step &&) exit $$rows

worst-step: $(VENV)/installed-test  ## a seeded search for the request with the longest step: ARGS='--seed 1 --seconds 120'
	$(BIN)/python -m tests.worst_step $(ARGS)

loadtest: $(VENV)/installed-test  ## a locust scenario against a temporary cluster: SCENARIO=mixed_kv USERS=20 DURATION=10s TARGET=member
	$(BIN)/python -m loadtest scenario $(or $(SCENARIO),mixed_kv) --users $(or $(USERS),20) \
	  --duration $(or $(DURATION),10s) --target $(or $(TARGET),member) --members $(or $(MEMBERS),1) \
	  --tenants $(or $(TENANTS),4) $(ARGS)

# `make test` uses fixed seeds, so that its result repeats. The long rounds draw a new one and print it.
LONG_ROUND = KVORUM_FULL=1 $(BIN)/python -m pytest --timeout=0 --seed=$(or $(SEED),random)

crash: $(VENV)/installed-test  ## the long round of faults: kills of one member (ROUNDS=25); a cluster, its clients and upgrades (CLUSTER_SECONDS=300)
	$(LONG_ROUND) -s --scale=$(or $(ROUNDS),25)/5 tests/crash --ignore=tests/crash/test_cluster.py $(ARGS) $(ALLOW_EMPTY)
	$(LONG_ROUND) -s --scale=$(or $(CLUSTER_SECONDS),300)/15 \
	  tests/crash/test_cluster.py tests/upgrade tests/kvorum/client/faults $(ARGS) $(ALLOW_EMPTY)

damage: $(VENV)/installed-test  ## the damage sweep: DAMAGES=500 corrupted, truncated, deleted or unreadable files
	$(LONG_ROUND) --scale=$(or $(DAMAGES),500)/16 --numprocesses=$(or $(JOBS),2) tests/damage/test_sweep.py $(ARGS)

sim: $(VENV)/installed-test  ## simulated clusters, proxies, raft cores and cutovers: SEEDS=1000 by default; only SIM=members or SIM=proxy; one SEED with its trace
	$(BIN)/python -m tests.sim --simulator $(or $(SIM),members) $(if $(SEED),--seed $(SEED),--first random --seeds $(or $(SEEDS),1000)) $(ARGS)
	$(if $(SEED)$(SIM),,$(BIN)/python -m tests.sim --simulator proxy --first random --seeds $(or $(SEEDS),1000) $(ARGS))
	$(if $(SEED)$(SIM),,KVORUM_FULL=1 $(BIN)/python -m pytest --timeout=0 tests/sim/test_mutations.py)
	$(if $(SEED)$(SIM),,$(LONG_ROUND) --scale=$(or $(SEEDS),1000)/80 tests/node/raft/test_core_properties.py)
	$(if $(SEED)$(SIM),,$(LONG_ROUND) --scale=$(or $(ROUNDS),10) tests/kvorum/tools/replication/test_*simulation.py)

upgrade:  ## constraints.txt with the newest versions that pyproject.toml allows, and the quick and slow tests with them
	@$(ENVIRONMENT) remove
	$(MAKE) $(VENV)/installed-test-full $(VENV)/installed-docs CONSTRAINTS=
	{ sed -n '/^#/p' constraints.txt; $(BIN)/python -m pip freeze --all --exclude-editable --exclude pip; } > $(VENV)/constraints.txt
	mv $(VENV)/constraints.txt constraints.txt
	$(MAKE) -f .ci/stages.mk test slow timed IN_ROTATION=slow

test-lowest: $(VENV)/installed  ## the quick and slow tests with the lowest versions that pyproject.toml allows
	$(BIN)/python -m ops.lowest_versions > .lowest.txt
	$(MAKE) -f .ci/stages.mk test slow timed IN_ROTATION=slow VENV=.venv-lowest CONSTRAINTS=.lowest.txt

clean:  ## remove the environment and all caches
	rm -rf .mypy_cache .ruff_cache .pytest_cache *.egg-info build dist site .cache
	@$(ENVIRONMENT) remove
