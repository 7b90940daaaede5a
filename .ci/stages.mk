# The stages that .ci/run adds to `make test`. Run one from the repository's root: make -f .ci/stages.mk slow

include Makefile

# Each release raises both: CI then runs the next part of the full tier (tests/parts.py), with new seeds.
PART ?= 2
SEED ?= 46

PARTS = 9
IN_PART = part(number=$(PART))
# The part also selects one third of the cases that are marked `rotating`. IN_ROTATION=slow selects them all.
IN_ROTATION = (not rotating or rotation(number=$(word $(PART),1 2 3 1 2 3 1 2 3)))
PART_VARIABLES = KVORUM_FULL=1 KVORUM_SEED=$(SEED)
CHECK_PART = $(if $(filter $(PART),$(shell seq $(PARTS))),,$(error PART must be from 1 to $(PARTS)))

.PHONY: slow timed always part part-timed part-root zeromq

slow: $(VENV)/installed-test-full
	@$(CHECK_PART)$(call compile_tests,slow and not timed and not full)
	$(call tests,$(or $(JOBS),4),slow and not timed and not full and $(IN_ROTATION))

timed: $(VENV)/installed-test-full
	$(call tests,$(or $(JOBS),2),timed and not full)

always: $(VENV)/installed-test-full
	$(CHECK_PART)KVORUM_FULL=1 $(call tests,$(or $(JOBS),2),always and not timed and $(IN_ROTATION))

# Not every part has all three kinds of tests.
part part-timed part-root: ALLOW_EMPTY = || test $$? = 5

part: $(VENV)/installed-test-full
	$(CHECK_PART)$(PART_VARIABLES) $(call tests,$(or $(JOBS),2),$(IN_PART) and not timed)

part-timed: $(VENV)/installed-test-full
	$(CHECK_PART)$(PART_VARIABLES) $(call tests,0,$(IN_PART) and timed)

part-root: $(VENV)/installed-test
	$(CHECK_PART)$(PART_VARIABLES) $(call tests,0,$(IN_PART) and root)

# These files kill and stall a member's processes under load. The other crash tests concern its disk.
LINK_CRASHES = $(addprefix tests/crash/test_,crash.py cluster.py recovery_stall.py)

zeromq: export ETCD_LINK_TRANSPORT = zeromq
zeromq: $(VENV)/installed-test
	$(call tests,$(or $(JOBS),3),smoke and live and $(QUICK))
	$(BIN)/python -m pytest -m 'slow and not full' $(LINK_CRASHES)
