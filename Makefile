# Two commands do everything on a bare machine with Python 3.11 and make: `make run` and `make test`.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin

# Six workers begin with the live tests, and one with the others: see tests/scheduling.py.
PARALLEL = --workers=$(or $(JOBS),7)

# Status 5 means that no test ran. That is an error, unless ARGS selects tests of the other tier.
ALLOW_EMPTY = $(if $(ARGS),|| test $$? = 5)

# The timed tier of tests/tiers.py runs when everything else has finished. Its tests mostly sleep, except some `full` ones.
TIMED_TESTS = $(BIN)/python -m pytest --workers=$(if $(KVORUM_FULL)$(filter 1,$(JOBS)),1,2) -m timed $(ARGS) $(ALLOW_EMPTY)

# Otherwise each pytest process compiles Hypothesis again, and the standard library is compiled into a second cache.
unexport PYTHONDONTWRITEBYTECODE

# The subcommands of `python -m loadtest` that are also targets.
LOAD_TESTS = bench cutover fleet moves neighbours overload restarts soak stack standby

.PHONY: $(LOAD_TESTS) backup docs reference run cluster tenants test test-full test-extra test-root test-fast test-pauses test-kubernetes lint types types-portable untimed-tests proto loadtest crash damage sim upgrade test-lowest clean help

help:  ## this list
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16
	@printf '\nLoad tests (ARGS=--help for options; ETCD=BINARY for stack and cutover). `$(BIN)/python -m loadtest` lists more.\n'
	@$(PYTHON) -m loadtest | sed -n 's/^  //p' | grep $(LOAD_TESTS:%=-e '^% ')

# constraints.txt pins all versions, including build dependencies; which variable pip reads for those depends on its
# version. CONSTRAINTS= takes the newest that pyproject.toml allows.
CONSTRAINTS ?= constraints.txt
PIP := PIP_CONSTRAINT=$(CONSTRAINTS) PIP_BUILD_CONSTRAINT=$(CONSTRAINTS) $(BIN)/python -m pip --disable-pip-version-check

$(VENV)/installed: pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)  # over one of another Python it would be neither
	$(PIP) install --quiet -e .
	@touch $@

$(VENV)/installed-test: pyproject.toml constraints.txt $(VENV)/installed
	$(PIP) install --quiet -e '.[test,loadtest]'
	@touch $@

$(VENV)/installed-docs: pyproject.toml constraints.txt $(VENV)/installed
	$(PIP) install --quiet -e '.[docs]'
	@touch $@

run: $(VENV)/installed  ## a member on 127.0.0.1:2379, data in ./default.kvorum
	exec $(BIN)/kvorum $(ARGS)

cluster: $(VENV)/installed  ## three members on 127.0.0.1:2379, 22379 and 32379, data in ./cluster.kvorum
	exec $(BIN)/python -m ops.local_cluster $(ARGS)

tenants: $(VENV)/installed  ## two clusters and a proxy with two keyspace tenants on port 23790, with temporary data
	exec $(BIN)/python -m ops.local_tenants $(ARGS)

test: lint  ## lint, types and all tests except those marked `full`; JOBS=7 files at a time
	$(MAKE) --no-print-directory --jobs=2 types untimed-tests
	$(TIMED_TESTS)

test-full: types-portable  ## `make test` with all random cases, and the tests marked `full`
	KVORUM_FULL=1 $(MAKE) --no-print-directory test

test-extra: export KVORUM_FULL = 1
test-extra: export KVORUM_FULL_ONLY = 1
test-extra: types-portable  ## only what `make test-full` adds to `make test`
	$(MAKE) --no-print-directory untimed-tests
	$(TIMED_TESTS)

test-root: $(VENV)/installed-test  ## only the tests that need root, including those marked `full`
	KVORUM_FULL=1 $(BIN)/python -m pytest -m root -ra $(ARGS) $(ALLOW_EMPTY)

test-fast: lint types  ## lint, types and the tests without real processes or long simulations
	$(BIN)/python -m pytest $(PARALLEL) -m 'not live and not timed and not long' $(ARGS)

test-pauses: $(VENV)/installed-test  ## the live tests, while their processes are paused at random for 2 s
	KVORUM_PAUSE_S=2 $(BIN)/python -m pytest $(PARALLEL) -m 'live and not timed' $(ARGS)

# KUBECONFIG is not taken from the environment, where it may name a production cluster.
test-kubernetes: $(VENV)/installed-test  ## the Helm chart on a real cluster: KUBECONFIG=FILE [IMAGE=localhost/kvorum:lab] [POWER_OFF=COMMAND POWER_ON=COMMAND]
	$(if $(filter command,$(origin KUBECONFIG)),,$(error give KUBECONFIG=FILE on the command line))
	KVORUM_TEST_IMAGE=$(or $(IMAGE),localhost/kvorum:lab) $(BIN)/python -m pytest tests/kubernetes --exitfirst --verbose --verbose --durations=0 $(ARGS)

lint: $(VENV)/installed-test  ## ruff: lint and format check
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/installed-test  ## mypy, strict
	$(BIN)/mypy

types-portable: $(VENV)/installed-test  ## mypy for the client and kvorumctl on macOS and Windows
	$(MAKE) --no-print-directory --jobs=2 types-on-darwin types-on-win32

types-on-%:
	$(BIN)/mypy --platform $* --cache-dir .mypy_cache/$* -p kvorum.client -p kvorum.ctl -p kvorum.etcd3

untimed-tests: $(VENV)/installed-test
	$(BIN)/python -m pytest $(PARALLEL) -m 'not timed' -ra --durations=20 $(ARGS) $(ALLOW_EMPTY)

proto: $(VENV)/installed-test  ## regenerate kvorum/pb from proto/
	$(BIN)/python -m ops.messages

reference: $(VENV)/installed  ## regenerate docs/reference from the source
	$(BIN)/python -m ops.reference

docs: reference $(VENV)/installed-docs  ## build the searchable manual into site/; fails on a broken link or anchor
	$(BIN)/zensical build --clean --strict

# `backup` is not in `make help`, where it would read as a command that makes one.
$(LOAD_TESTS) backup: $(VENV)/installed-test
	$(BIN)/python -m loadtest $@ $(if $(filter stack cutover,$@),$(if $(ETCD),--etcd $(ETCD))) $(ARGS)

loadtest: $(VENV)/installed-test  ## a locust scenario against a temporary cluster: SCENARIO=mixed_kv USERS=20 DURATION=10s TARGET=member
	$(BIN)/python -m loadtest scenario $(or $(SCENARIO),mixed_kv) --users $(or $(USERS),20) \
	  --duration $(or $(DURATION),10s) --target $(or $(TARGET),member) --members $(or $(MEMBERS),1) \
	  --tenants $(or $(TENANTS),4) $(ARGS)

# `make test` uses fixed seeds, so that its result repeats. The long rounds draw a new one and print it.
LONG_ROUND = KVORUM_FULL=1 $(BIN)/python -m pytest --seed=$(or $(SEED),random)

crash: $(VENV)/installed-test  ## the long round of faults: kills of one member (ROUNDS=25); a cluster, its clients and upgrades (CLUSTER_SECONDS=300)
	$(LONG_ROUND) -s --scale=$(or $(ROUNDS),25)/5 tests/crash --ignore=tests/crash/test_cluster.py $(ARGS) $(ALLOW_EMPTY)
	$(LONG_ROUND) -s --scale=$(or $(CLUSTER_SECONDS),300)/15 \
	  tests/crash/test_cluster.py tests/upgrade tests/kvorum/client/faults $(ARGS) $(ALLOW_EMPTY)

damage: $(VENV)/installed-test  ## the damage sweep: DAMAGES=500 corrupted, truncated, deleted or unreadable files
	$(LONG_ROUND) --scale=$(or $(DAMAGES),500)/16 --numprocesses=$(or $(JOBS),2) tests/damage/test_sweep.py $(ARGS)

sim: $(VENV)/installed-test  ## simulated clusters, proxies, raft cores and cutovers: SEEDS=1000 by default; only SIM=members or SIM=proxy; one SEED with its trace
	$(BIN)/python -m tests.sim --simulator $(or $(SIM),members) $(if $(SEED),--seed $(SEED),--first random --seeds $(or $(SEEDS),1000)) $(ARGS)
	$(if $(SEED)$(SIM),,$(BIN)/python -m tests.sim --simulator proxy --first random --seeds $(or $(SEEDS),1000) $(ARGS))
	$(if $(SEED)$(SIM),,KVORUM_FULL=1 $(BIN)/python -m pytest tests/sim/test_mutations.py)
	$(if $(SEED)$(SIM),,$(LONG_ROUND) --scale=$(or $(SEEDS),1000)/80 tests/node/raft/test_core_properties.py)
	$(if $(SEED)$(SIM),,$(LONG_ROUND) --scale=$(or $(ROUNDS),10) tests/kvorum/tools/replication/test_*simulation.py)

upgrade:  ## constraints.txt with the newest versions that pyproject.toml allows, and `make test` with them
	rm -rf $(VENV)
	$(MAKE) $(VENV)/installed-test $(VENV)/installed-docs CONSTRAINTS=
	{ sed -n '/^#/p' constraints.txt; $(PIP) freeze --all --exclude-editable --exclude pip; } > $(VENV)/constraints.txt
	mv $(VENV)/constraints.txt constraints.txt
	touch $(VENV)/installed $(VENV)/installed-test
	$(MAKE) test

test-lowest:  ## the suite with the lowest versions that pyproject.toml allows, in an environment of its own
	$(PYTHON) -m ops.lowest_versions > .lowest.txt
	$(MAKE) test VENV=.venv-lowest CONSTRAINTS=.lowest.txt

clean:  ## remove the environment and all caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache *.egg-info site .cache
