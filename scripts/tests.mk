# The Makefile's targets for `make test`, `make test-full`, `make test-release` and `make suite`: docs/internals/testing.md.

.PHONY: test test-deps xtask lint lint-scripts deny advisories site test-build test-image test-crate unit e2e native sim-sample
.PHONY: test-full test-release random-properties simulator sim-all loss-all differential suite suite-build update-snapshots update-schemas

TESTING = $(CARGO_TARGET_DIR)/$(TARGET)/debug
TEST_IMAGE = .podium/test-image
WITH_CLIPPY = RUSTC_WORKSPACE_WRAPPER=$(abspath scripts/test-compiler.sh)
TEST_BUILD = $(WITH_CLIPPY) cargo build --locked --workspace --bins --tests --examples
# It has its own target directory, because the test build would replace it while it runs.
XTASK = $(CARGO_TARGET_DIR)/xtask/$(TARGET)/debug/podium-xtask
# Property tests use SEED, so that the same commit gives the same result. The part `long-seeds` tries a random seed.
NEXTEST = PROPTEST_RNG_SEED=$(SEED) $(WITH_CLIPPY) $(XTASK) nextest
STAGES = .podium/stages

# Sets of tests, as nextest filters. The RAID 1 tests run inside a QEMU test.
SUITES = (binary(=vm) & test(/^suites::/))
END_TO_END = (binary(=vm) - $(SUITES))
LONG = test(/(^|::)long::/)
PLANTED = binary_id(podium-sim::planted)
REPRODUCIBLE = binary_id(podium-image::reproducible)
UNIT = not ($(END_TO_END) + $(SUITES) + $(LONG) + $(PLANTED) + $(REPRODUCIBLE) + binary_id(podium-disks::mirror))
NATIVE = ($(END_TO_END) & test(native::) - $(LONG))
QEMU = ($(END_TO_END) - test(native::) - $(LONG))
SMOKE = ($(QEMU) & test(/^smoke::/))
BOOT = test(/^(boot|boot_slots|crash_logs|machine_config|power_loss|upgrade_validation|long::disks)::/)
INSTALL = test(/^installer::/)
INSTALL_GUIDE = test(/^installer::guide::/)
FAULTS = test(/^(bootstrap|maintenance_pause|multi_node|replicated_volumes|long::(fault_injection|recovery|snapshot))::/)
MIRROR = test(/^kernel::/)
RECOVERY = test(/^(operations|long::(stolen_machine|vm_rollback))::/)
REMEDIES = test(/^remedies::/)

# e2e: a filter, and optionally a number of threads (.config/nextest.toml).
e2e = $(WITH_IMAGE) $(NEXTEST) --profile e2e --test-threads $(or $(2),$$((2 * $$(nproc)))) -E '$(1)' $(ONLY)
WITH_IMAGE = PODIUM=$(PODIUM) PODIUM_IMAGE=$(abspath $(IMAGE)) PODIUM_BUILD_PROFILE=$(BUILD_PROFILE)
# suite_tests: the name of a suite, or of a module or test in it, such as traffic::gateway. Returns a filter.
suite_tests = (binary(=vm) & test(/^suites::$(subst -,_,$(1))\b/))
# run_suite: a filter. Runs its tests one at a time, with their output visible and without a time limit.
run_suite = $(WITH_IMAGE) $(NEXTEST) --profile suite --no-capture --no-tests=fail -E '$(1)'

test-deps: run-deps
	$(call install,$(TEST_PACKAGES))
	@scripts/check-host.sh tests
	@scripts/fetch-tools.sh cargo-deny etcd kube-apiserver minio

xtask: build-deps
	$(call install,$(FETCH_PACKAGES))
	@scripts/fetch-tools.sh cargo-nextest
	@cargo build --quiet --locked -p podium-xtask --target-dir $(CARGO_TARGET_DIR)/xtask

# stage: a target, and options for make. Runs it and records its times.
stage = $(XTASK) stage $(1) $(MAKE) --jobs=1 $(addprefix --assume-old=,build-deps test-deps xtask $(2)) $(1)

test: test-deps xtask
	@rm -f $(STAGES)
	@$(call stage,lint)
	@$(MAKE) --jobs=2 --keep-going e2e-stage sim-stage; code=$$?; cat $(STAGES); exit $$code

# The end-to-end tests spend much of their time waiting. The simulators have no deadlines, so they run alongside at the lowest priority.
.PHONY: unit-stage e2e-stage sim-stage
unit-stage:
	@$(call stage,unit,test-build)

e2e-stage: unit-stage
	@$(call stage,e2e,test-build)

sim-stage:
	@nice -n 19 $(call stage,sim-sample,test-build)

lint: lint-scripts deny
	cargo fmt --all --check
	@# A macro declares these modules, so `cargo fmt` does not find them.
	rustfmt --check --edition 2024 $$(git ls-files "orchestrator/api/types/src/kinds/*.rs")
	$(TEST_BUILD) --timings

lint-scripts: test-deps xtask
	$(XTASK) lint-scripts

# Checks the licences, sources and security advisories of dependencies.
deny: test-deps
	@# cargo-deny reads the crates of all platforms, but a build fetches only those of the target.
	cargo fetch --locked --quiet
	cargo deny --offline --locked --log-level error check bans licenses sources
	@# The tests must pass without a network, so they only use a local copy of the database.
	@if ls -d "$${CARGO_HOME:-$$HOME/.cargo}"/advisory-dbs/*/crates >/dev/null 2>&1; then cargo deny --offline --locked check advisories; \
	else echo "warning: security advisories were NOT checked; 'make advisories' downloads their database" >&2; fi

# Downloads the RustSec database, and fails if that is impossible or a crate has an advisory.
advisories: build-deps
	$(call install,$(FETCH_PACKAGES))
	@scripts/fetch-tools.sh cargo-deny
	cargo deny --locked check advisories

# Builds the manual in .podium/site, and checks its links.
site: build-deps
	$(call install,$(FETCH_PACKAGES))
	scripts/build-site.sh

test-build: test-deps xtask
	$(TEST_BUILD)

test-image: test-build
	$(TESTING)/podium image build --programs $(TESTING) --fast --allow-newer --out $(TEST_IMAGE)

# The names of the crates that ARCHITECTURE.md marks as pure.
PURE_CRATES = $(shell sed -n 's,^| `\([^`]*\)` |.*; pure |$$,\1/Cargo.toml,p' ARCHITECTURE.md | xargs sed -n 's/^name = "\(.*\)"/\1/p')
IS_PURE = $(and $(CRATE),$(filter $(CRATE),$(PURE_CRATES)))
# Tests of a crate that are in a crate that depends on it, by nextest's binary ID.
OUTSIDE_TESTS_podium-gateway-routes = podium-gateway::routing
OUTSIDE_TESTS_podium-gateway-table = podium-gateway::routing
OUTSIDE_TESTS_podium-replicated-volumes = podium-volume-sim
OUTSIDE_TESTS = $(OUTSIDE_TESTS_$(CRATE))
# The comparison with nginx runs only with the proxy's crate.
CRATE_TESTS = package(=$(CRATE))$(foreach id,$(OUTSIDE_TESTS), + (binary_id(=$(id)) - test(/^nginx::/)))
# The routing tests bind port 80, which a user namespace allows without root.
NEEDS_NAMESPACE = $(filter podium-gateway::routing,$(OUTSIDE_TESTS))
CRATE_PRIVILEGES = $(if $(IS_PURE),$(if $(NEEDS_NAMESPACE),namespace,user),root)

test-crate: $(if $(IS_PURE),,test-deps) xtask
	$(if $(NEEDS_NAMESPACE),$(call install,iproute2))
	$(WITH_CLIPPY) $(XTASK) test-crate $(CRATE_PRIVILEGES) '$(CRATE) $(OUTSIDE_TESTS)' --no-tests=fail -E '$(CRATE_TESTS)' $(ONLY)

unit: test-build
	$(NEXTEST) -E '$(UNIT)' $(ONLY)

e2e native: PODIUM = $(TESTING)/podium
e2e native: IMAGE = $(TEST_IMAGE)
e2e: test-image
	$(call e2e,$(NATIVE) + $(SMOKE))

native: test-image
	$(call e2e,$(NATIVE))

sim-sample: test-build
	$(TESTING)/podium-sim run --load store --seeds 3
	for load in forming voters upgrade; do $(TESTING)/podium-sim run --load $$load --seeds 2 --steps 600 || exit; done
	for load in orchestrator workloads tenants claims; do $(TESTING)/podium-sim run --load $$load --nodes 3 --seeds 2 --steps 300 || exit; done
	$(TESTING)/podium-sim volumes --seeds 100
	$(TESTING)/podium-sim loss --seeds 2

# Records additions to the public surface, and generates cli.md, api-differences.md and capacity.md in docs/reference.
update-snapshots: test-deps xtask
	PODIUM_UPDATE_SNAPSHOTS=1 $(NEXTEST) -E 'package(=podium) & test(/^(surface|help)::/) + test(::documentation_lists_the_)'

# Run this after adding a Kubernetes kind or updating k8s-openapi.
SCHEMAS = orchestrator/api/types/build/kubernetes.json
EXPORT_SCHEMAS = $(WITH_CLIPPY) cargo run --locked -p podium-types --features export-schemas --example export_schemas > .podium/kubernetes.json
update-schemas: test-deps
	$(EXPORT_SCHEMAS)
	cp .podium/kubernetes.json $(SCHEMAS)

# The parts of `make test-full` and `make test-release`. The target part-NAME builds what it needs, and runs one.
LONG_PARTS = long-boot long-install long-guide long-faults long-mirror long-recovery long-remedies long-other long-unit long-traffic long-seeds
FULL_PARTS = build boot install workloads native seeds $(LONG_PARTS) planted differential
# `parameters` is no suite, and the other two need more than `suite-build`.
SUITE_MODULES = $(filter-out parameters arm64 release_upgrade,$(basename $(notdir $(wildcard qemu-tests/tests/vm/suites/*.rs))))
SUITE_PARTS = $(addprefix suite-,$(sort $(subst _,-,$(SUITE_MODULES))))
UPGRADE_PARTS = $(addprefix upgrade-,$(EARLIER_RELEASES))
RELEASE_PARTS = unit $(FULL_PARTS) $(UPGRADE_PARTS) $(SUITE_PARTS) arm64
.PHONY: $(RELEASE_PARTS:%=part-%)

COMMA = ,
# PARTS has names, or patterns such as long-%.
PART_PATTERNS = $(or $(subst $(COMMA), ,$(PARTS)),%)
SELECTED_PARTS = $(foreach pattern,$(PART_PATTERNS),$(or $(filter $(pattern),$(KNOWN_PARTS)),$(error PARTS=$(PARTS): the parts are $(KNOWN_PARTS))))

test-full: KNOWN_PARTS = $(FULL_PARTS)
test-release: KNOWN_PARTS = $(RELEASE_PARTS)
test-full test-release: test-deps xtask
	@rm -f $(STAGES)
	@# The parts share one image, whose compression takes over a minute.
	@code=0; stamps=$$(mktemp -d); \
	for part in $(SELECTED_PARTS); do $(call stage,part-$$part) BUILD_PROFILE=$(BUILD_PROFILE) IMAGE_STAMPS=$$stamps || code=1; done; \
	rm -r $$stamps; cat $(STAGES); exit $$code

# `make test` without its end-to-end tests, which other parts run with the shipped binaries.
part-unit: lint unit sim-sample

part-build: test-build image site
	$(NEXTEST) -E '$(REPRODUCIBLE)'
	$(EXPORT_SCHEMAS)
	@cmp .podium/kubernetes.json $(SCHEMAS) || { echo "Run make update-schemas." >&2; exit 1; }

part-boot: test-build image
	$(call e2e,$(QEMU) & $(BOOT))

part-install: test-build image
	$(call e2e,$(QEMU) & $(INSTALL))

part-workloads: test-build image
	$(call e2e,$(QEMU) - $(BOOT) - $(INSTALL))

part-native: test-build image
	$(call e2e,$(NATIVE))

part-seeds part-long-seeds: sim-all loss-all
part-long-seeds: random-properties
part-long-seeds: SEEDS = 300
part-long-seeds: FRESH = 50

random-properties: test-deps xtask
	$(MAKE) unit SEED=$$(date +%s)

# With the shipped binaries in the same command, the simulator reuses their libraries.
simulator: build-deps
	cargo build $(PROGRAMS) -p podium-sim

sim-all: simulator
	$(RELEASE)/podium-sim run --seeds $(SEEDS) --fresh $(FRESH)
	$(RELEASE)/podium-sim run --load tenants --nodes 3 --seeds 2
	$(RELEASE)/podium-sim run --load claims --nodes 3 --seeds 3
	$(RELEASE)/podium-sim volumes --seeds 1200 --fresh $$((30 * $(FRESH)))

# Runs every seed against every node-loss guarantee.
loss-all: simulator
	$(RELEASE)/podium-sim loss --seeds $(LOSSES) --fresh $(FRESH)

# Checks that the simulator detects every injected bug. Without optimisation, the search for a seed can outlast a test's time limit.
part-planted: xtask
	cargo nextest run --release --locked --no-fail-fast -p podium-sim --test planted $(ONLY)

part-long-boot: test-build image
	$(call e2e,$(END_TO_END) & $(LONG) & $(BOOT))

part-long-install: test-build image
	$(call e2e,$(END_TO_END) & $(LONG) & $(INSTALL) - $(INSTALL_GUIDE))

part-long-guide: test-build image
	$(call e2e,$(END_TO_END) & $(INSTALL_GUIDE))

part-long-faults: test-build image
	PODIUM_KILLS=20 $(call e2e,$(END_TO_END) & ($(LONG) & $(FAULTS) + test(/^process_restart::/)))

part-long-mirror: test-build image
	$(call e2e,$(END_TO_END) & $(LONG) & $(MIRROR))

part-long-recovery: test-build image
	$(call e2e,$(END_TO_END) & $(LONG) & $(RECOVERY))

part-long-remedies: test-build image
	$(call e2e,$(END_TO_END) & $(LONG) & $(REMEDIES))

part-long-other: test-build image
	$(call install,buildah mmdebstrap)
	@scripts/fetch-tools.sh crane
	$(call e2e,$(END_TO_END) & $(LONG) - ($(BOOT) + $(INSTALL) + $(FAULTS) + $(MIRROR) + $(RECOVERY) + $(REMEDIES)))

part-long-unit: test-build image
	$(call e2e,$(LONG) - $(END_TO_END) - package(podium-differential))

# The traffic tests in QEMU cover the image's kernel and WireGuard.
part-long-traffic: test-build image
	PODIUM_TEST_PROVIDER=qemu $(call e2e,$(NATIVE) & test(/^(traffic|pod_environment)::/),1)

# Runs every case of docs/internals/differential-test.md.
part-differential: differential
differential: test-deps xtask
	PODIUM_DIFFERENTIAL_SEED=$(SEED) PODIUM_DIFFERENTIAL_ONLY='$(value ONLY)' PODIUM_DIFFERENTIAL_CACHE=$(abspath $(CACHE)) \
	PODIUM_DIFFERENTIAL_REPORT=$(abspath .podium/differential) \
	$(NEXTEST) --no-capture -E 'package(podium-differential) & $(LONG)'

# Runs one of docs/internals/extended-suites.md. The campaign sets SUITE_TESTS to select other tests.
SUITE_TESTS = $(if $(ONLY),$(call suite_tests,$(ONLY)))
$(if $(filter suite,$(MAKECMDGOALS)),$(if $(SUITE_TESTS),,$(error make suite needs ONLY=NAME: see docs/internals/extended-suites.md)))
suite: suite-build
	$(call run_suite,$(SUITE_TESTS))

$(SUITE_PARTS:%=part-%): part-suite-%: suite-build
	$(call run_suite,$(call suite_tests,$*))

# The upgrade test has its own PARTS, and runs all of them.
$(UPGRADE_PARTS:%=part-%): part-upgrade-%:
	@$(MAKE) upgrade-test FROM=$* PARTS=

part-arm64: test-arm64

suite-build: test-build image
	$(call install,$(METAL_PACKAGES) $(PEER_PACKAGES) $(LIBVIRT_PACKAGES))
	$(call install,$(BROWSER_PACKAGES))
	@# Tests run as root, which must not own files in the user's Cargo cache. Only the suites that build this client need it.
	$(if $(SUDO),-cargo fetch --locked --quiet --manifest-path qemu-tests/fixtures/clients/kube/Cargo.toml)
