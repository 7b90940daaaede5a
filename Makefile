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

.PHONY: docs reference run cluster tenants moves test test-full test-extra test-root test-fast test-pauses test-kubernetes lint types types-portable untimed-tests proto bench backup neighbours fleet overload soak loadtest crash damage restarts stack cutover standby sim upgrade test-lowest clean help

help:  ## this list
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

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

bench: $(VENV)/installed-test  ## kvorum against etcd, the production load first (which needs Go): ARGS='--etcd BINARY --case production'
	$(BIN)/python -m loadtest.bench $(ARGS)

backup: $(VENV)/installed-test  ## the continuous backup's delay, export time and memory, and members' CPU: ARGS='--objects 500000'
	$(BIN)/python -m loadtest.backup $(ARGS)

neighbours: $(VENV)/installed-test  ## a quiet tenant beside a noisy one, a row for each kind of load: ARGS='control delete'
	$(BIN)/python -m loadtest.neighbours $(ARGS)

fleet: $(VENV)/installed-test  ## thousands of Go agents that join, watch and reconnect (needs Go): ARGS='--agents 4000 --passwords'
	$(BIN)/python -m loadtest.fleet $(ARGS)

overload: $(VENV)/installed-test  ## limits hold under heavy loads, and do no harm to ordinary ones (needs Go): ARGS='--etcd BINARY puts', ARGS=ordinary
	$(BIN)/python -m loadtest.overload $(ARGS)

soak: $(VENV)/installed-test  ## the production load for 30 minutes (needs Go): memory, disk use and p99 must stay flat
	$(BIN)/python -m loadtest.standalone.soak $(ARGS)

loadtest: $(VENV)/installed-test  ## a locust scenario against a temporary cluster: SCENARIO=mixed_kv USERS=20 DURATION=10s TARGET=member
	$(BIN)/python -m loadtest.run_scenario $(or $(SCENARIO),mixed_kv) --users $(or $(USERS),20) \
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

restarts: $(VENV)/installed-test  ## 30 rolling restarts with mTLS and authentication, under puts, watches and leases
	$(BIN)/python -m loadtest.standalone.rolling_restart $(ARGS)

stack: $(VENV)/installed-test  ## every single fault of gateway, proxies and members, with pauses and losses: ARGS='hang-proxy', ETCD=BINARY
	$(BIN)/python -m loadtest.stack $(if $(ETCD),--etcd $(ETCD)) $(ARGS)

cutover: $(VENV)/installed-test  ## moves Go clients to a replica and checks that nothing is lost (needs Go): from kvorum, or ETCD=BINARY
	$(BIN)/python -m loadtest.cutover.scenario $(if $(ETCD),--etcd $(ETCD)) $(ARGS)

moves: $(VENV)/installed-test  ## moves a tenant's Go clients between clusters, with kills and a stale proxy (needs Go)
	$(BIN)/python -m loadtest.keyspaces.moves $(ARGS)

standby: $(VENV)/installed-test  ## one replicator and one cutover for 1,000 keyspaces, under load: ARGS='--keyspaces 100 --busy 10'
	$(BIN)/python -m loadtest.keyspaces.standby $(ARGS)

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
