# Build, run and test Podium. `make up` and `make test` work on a fresh Debian 12 with git, make and stable Rust.
# On other hosts, scripts/check-host.sh says what is missing.

NODES ?= 3
MEMORY ?= 512
NAME ?= demo
SEED ?= 1
STEPS ?= 3000
SEEDS ?= 66
# Number of additional random seeds. `make long` sets this; `make test` gives the same result for the same commit.
FRESH ?= 0
# Seeds per node-loss guarantee. With fewer, a 99th-percentile bound would apply to every case.
LOSSES ?= 106
MINUTES ?= 60
# The previous release, 0.1.0.
FROM ?= fd8940a

ALL_ARCHES = amd64 arm64
HOST_ARCH := $(patsubst x86_64,amd64,$(patsubst aarch64,arm64,$(shell uname -m)))
# The architecture of `make image`. Only the command line sets it, because other tools leave ARCH in the environment.
ARCH = $(HOST_ARCH)
# The architectures of `make release`: by default, those whose Rust standard library is installed.
ARCHES = $(strip $(foreach arch,$(ALL_ARCHES),$(if $(wildcard $(shell rustc --print target-libdir --target $(call target,$(arch)))),$(arch))))
CPU_amd64 = x86_64
CPU_arm64 = aarch64
# cpu and target: an architecture. Return its names in GNU and Rust.
cpu = $(CPU_$(1))
target = $(call cpu,$(1))-unknown-linux-gnu
TARGET = $(call target,$(HOST_ARCH))
$(if $(filter-out $(ALL_ARCHES) $(HOST_ARCH),$(ARCH)),$(error ARCH=$(ARCH): expected amd64 or arm64))

# scripts/check-host.sh puts a library here if the host lacks it.
export LIBRARY_PATH := $(addsuffix :,$(LIBRARY_PATH))$(abspath .podium/cache/lib)
# seccomp: a C compiler. Returns the directory of its libseccomp.a.
seccomp = $(patsubst %/libseccomp.a,%,$(abspath $(shell $(1) -print-file-name=libseccomp.a 2>/dev/null)))
export LIBSECCOMP_LIB_PATH = $(call seccomp,cc)

SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
AS_ROOT = $(if $(SUDO),CARGO_TARGET_$(shell echo $(TARGET) | tr a-z- A-Z_)_RUNNER="sudo -E")
# The Cargo profile of the shipped binaries: `release` builds faster, `dist` runs faster.
BUILD_PROFILE = release
release bench scale soak: BUILD_PROFILE = dist
# binaries: an architecture. Returns Cargo's output directory for it and that profile.
binaries = $(shell cargo metadata --format-version 1 --no-deps --offline 2>/dev/null | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')/$(call target,$(1))/$(BUILD_PROFILE)
RELEASE = $(call binaries,$(HOST_ARCH))
PODIUM = $(RELEASE)/podium
# Clusters boot a copy of the image, so that a rebuild does not affect a running cluster.
IMAGE = .podium/image
# image_of: an architecture. Returns the directory of its image.
image_of = $(IMAGE)$(addprefix -,$(filter-out $(HOST_ARCH),$(1)))
RELEASED = .podium/release

# Debian packages. The test harness unpacks its other tools (a registry, Redis) itself.
BUILD_PACKAGES = ca-certificates gcc gpgv libc6-dev libelf-dev libseccomp-dev pkg-config zlib1g-dev
QEMU_PACKAGES_amd64 = ovmf qemu-system-x86
QEMU_PACKAGES_arm64 = ipxe-qemu qemu-efi-aarch64 qemu-system-arm
RUN_PACKAGES = $(QEMU_PACKAGES_$(HOST_ARCH)) e2fsprogs skopeo
# Installation media, disk image formats, Secure Boot signing and a software TPM.
METAL_PACKAGES = openssl qemu-utils sbsigntool swtpm xorriso
# Dashboard tests. Node.js installed from another source includes its own npm.
BROWSER_PACKAGES = chromium fonts-inter $(if $(shell command -v npm),,npm)
# A third-party BGP router and NFS server, for interoperability tests.
PEER_PACKAGES = bird2 nfs-ganesha nfs-ganesha-vfs
RELEASE_PACKAGES = qemu-utils xorriso
TEST_PACKAGES = $(RELEASE_PACKAGES) openssl busybox-static cpio docker-registry fdisk iproute2 nftables perl python3 python3-pip swtpm systemd-boot-efi umoci zstd

# Time budget of each stage of `make test`, in seconds, for a cold build on two cores. `lint` builds everything. `image` and `sim` run
# in parallel with `unit` and `e2e`, so the total is 40 minutes.
BUDGET_lint = 1140
BUDGET_unit = 300
BUDGET_image = 300
BUDGET_e2e = 960
BUDGET_sim = 960

# stage: a name and a command. Prints the elapsed time and the CPU time of waited-for processes, and records them for the summary.
define stage
@echo "==== $(1)"; started=$$(date +%s); $(2); code=$$?; took=$$(($$(date +%s) - started)); \
cpu=$$(awk -v hz=$$(getconf CLK_TCK) '{ print int(($$16 + $$17) / hz) }' /proc/$$$$/stat); \
mkdir -p .podium; printf '%-6s %5d s of %5d s, %5d CPU-seconds%s\n' $(1) $$took $(BUDGET_$(1)) $$cpu \
	"$$([ $$took -le $(BUDGET_$(1)) ] || echo '   <-- over budget')" | tee -a $(STAGES); exit $$code
endef
STAGES = .podium/stages

# The shipped binaries, and all tests. Cargo unifies features across the packages of one build, so commands that use these sets
# reuse the previous stage's artifacts, while a command that selects a single crate rebuilds its dependencies.
PROGRAMS = --profile $(BUILD_PROFILE) --locked -p podium -p podium-init -p podium-node -p podium-shim
TESTS = --workspace --tests --locked --features podium-sim/planted-bugs
# Tests that need injected bugs.
PLANTED = binary(planted) + test(planted::)
# Tests that are too slow for CI. `make long` runs them.
LONG = test(extended::)
TEST_CARGO = RUSTC_WORKSPACE_WRAPPER=$(abspath scripts/test-compiler.sh) cargo
NEXTEST = $(TEST_CARGO) nextest run --cargo-profile testing $(TESTS)
# The binaries of the test build: docs/internals/testing.md.
TESTING = $(dir $(RELEASE))testing
test-image vm native: BUILD_PROFILE = testing
test-image vm native: IMAGE = .podium/test-image

# install: Debian packages. A host that has all of them needs neither root nor a network.
install = @scripts/check-host.sh packages $(1)

.PHONY: help up down image release test lint lint-scripts native unit kube-apiserver differential update-snapshots sim loss test-build test-image sim-all loss-all planted deny vm long upgrade-test unit-stage image-stage e2e-stage sim-stage bench campaign fuzz scale soak clean build-deps run-deps test-deps programs check-macos test-arm64
.PHONY: $(foreach arch,$(ALL_ARCHES),programs-$(arch) release-images-$(arch) toolchain-$(arch))
help:
	@echo "make up            boot a cluster in QEMU (NODES=$(NODES) MEMORY=$(MEMORY) NAME=$(NAME); FORWARD=8080:30080 DISK=100G OFFLINE=1)"
	@echo "make down          shut the cluster down"
	@echo "make image         build the OS image in $(IMAGE) (ARCH=amd64 or ARCH=arm64)"
	@echo "make release       build a signed release in $(RELEASED) (PODIUM_RELEASE_KEY=FILE or THROW_AWAY=1; ARCHES='amd64 arm64')"
	@echo "make test          run everything that CI runs; see docs/internals/testing.md"
	@echo "make long          run the tests and seeds that are too slow for CI"
	@echo "make upgrade-test  test an upgrade from an earlier commit (FROM=$(FROM) PARTS=rolling,backup,disks,module)"
	@echo "make test-arm64    test a cluster of both architectures"
	@echo "make check-macos   check that the CLI compiles for macOS"
	@echo "make differential  compare the API server with kube-apiserver (ONLY=REGEX SEED=$(SEED))"
	@echo "make campaign      run the extended test suites (MINUTES=$(MINUTES))"
	@echo "make bench         compare Podium with its peers; see docs/reference/benchmarks.md"
	@echo "make scale         load-test the control plane with hollow nodes (NODES=100,1000,5000,10000 MEMBERS=1)"
	@echo "make soak          run three control-plane members under load and faults for two hours"
	@echo "make sim           replay one simulator seed (SEED=$(SEED) STEPS=$(STEPS))"

up down: export PODIUM_DIR ?= .podium
up: run-deps image
	$(PODIUM) up --name $(NAME) --nodes $(NODES) --memory $(MEMORY) $(addprefix --forward ,$(FORWARD)) \
	$(addprefix --disk ,$(DISK)) $(if $(filter-out 0,$(OFFLINE)),--offline)

down:
	$(PODIUM) down --name $(NAME)

# If a locked package is no longer available, this reports it and uses the newest version of the same series.
image: $(addprefix programs-,$(filter $(ALL_ARCHES),$(ARCH))) programs
	$(call build_image,$(ARCH)) --allow-newer --out $(call image_of,$(ARCH))

# build_image: an architecture.
build_image = $(PODIUM) image build --arch $(1) --programs $(call binaries,$(1))

# Builds the VM and bare-metal images from the locked packages. URL is the download location. See docs/internals/releases.md.
release:
	@[ -n "$${PODIUM_RELEASE_KEY}$(THROW_AWAY)" ] || { echo "A release is signed: PODIUM_RELEASE_KEY holds a key of 'podium image key'," \
	"or names its file. To try it without one: make release THROW_AWAY=1" >&2; exit 2; }
	@command -v dpkg-deb >/dev/null || { echo "make release needs Debian or a derivative." >&2; exit 2; }
	$(call install,$(RELEASE_PACKAGES))
	@$(MAKE) --no-print-directory build-deps $(addprefix toolchain-,$(ARCHES))
	@echo "Building a release for: $(ARCHES)"
	@$(MAKE) --no-print-directory $(addprefix release-images-,$(ARCHES)) BUILD_PROFILE=$(BUILD_PROFILE)
	rm -rf $(RELEASED)
	$(PODIUM) release $(RELEASED) $(if $(URL),--url $(URL)) $(if $(THROW_AWAY),--throw-away-key) \
	$(foreach arch,$(ARCHES),--image $(call image_of,$(arch)) --image $(RELEASED)-metal-$(arch) --cli $(call binaries,$(arch))/podium)

$(ALL_ARCHES:%=release-images-%): release-images-%: programs-% programs
	$(call build_image,$*) --out $(call image_of,$*)
	$(call build_image,$*) --hardware metal --out $(RELEASED)-metal-$*

programs: build-deps
	cargo build $(PROGRAMS)

# The binaries of one architecture. The host's are the same as `programs`.
$(ALL_ARCHES:%=programs-%): programs-%: toolchain-% programs
	$(if $(filter $(HOST_ARCH),$*),@:,LIBSECCOMP_LIB_PATH=$(call seccomp,$(call cpu,$*)-linux-gnu-gcc) \
	cargo build $(PROGRAMS) --target $(call target,$*) \
	--config 'target.$(call target,$*).linker="$(call cpu,$*)-linux-gnu-gcc"')

$(ALL_ARCHES:%=toolchain-%): toolchain-%: build-deps
	@$(if $(filter $(HOST_ARCH),$*),:,scripts/check-host.sh cross $* $(call cpu,$*))

build-deps:
	@scripts/check-host.sh build $(BUILD_PACKAGES)

run-deps: build-deps
	$(call install,$(RUN_PACKAGES))

test-deps: run-deps
	$(call install,$(TEST_PACKAGES))
	@command -v cargo-nextest >/dev/null || cargo install --locked cargo-nextest

test: test-deps
	@rm -f $(STAGES)
	$(call stage,lint,$(MAKE) --no-print-directory lint)
	@$(MAKE) --no-print-directory --jobs=2 --keep-going e2e-stage sim-stage; code=$$?; cat $(STAGES); exit $$code

# Tests spend much of their time waiting. The CPU-bound stages have no deadlines, so they run alongside at the lowest priority.
unit-stage:
	$(call stage,unit,$(MAKE) --no-print-directory unit)

image-stage:
	$(call stage,image,nice -n 19 $(MAKE) --no-print-directory --jobs=1 --assume-old=test-build test-image)

e2e-stage: unit-stage image-stage
	$(call stage,e2e,$(MAKE) --no-print-directory vm)

sim-stage: image-stage
	$(call stage,sim,nice -n 19 $(MAKE) --no-print-directory --jobs=1 --assume-old=test-build sim-all loss-all planted deny)

lint: test-deps lint-scripts
	cargo fmt --all --check
	@# A macro declares these modules, so `cargo fmt` does not find them.
	rustfmt --check --edition 2024 $$(git ls-files "orchestrator/api/types/src/kinds/*.rs")
	@$(MAKE) --no-print-directory test-build

test-build: build-deps
	$(TEST_CARGO) build --profile testing $(TESTS) --examples $(addprefix --bin ,podium init node shim podium-sim)

test-image: test-build
	$(call build_image,$(HOST_ARCH)) --allow-newer --out $(IMAGE)

# scripts: extensions, and interpreters in a shebang line. Lists the matching files that .config/lint-exempt.txt does not name.
scripts = $(filter-out $(shell grep -v ' ' .config/lint-exempt.txt) third_party/%,$(sort $(wildcard $(shell \
	git ls-files -co --exclude-standard $(patsubst %,'*.%',$(1)); \
	git grep --untracked -nIE '^.!/.*[/ ]($(2))( |$$)' | sed -n 's/:1:.!.*//p'))))
PYTHON_FILES = $(call scripts,py,python3?)
PYTHON_SOURCES = $(strip $(foreach path,$(PYTHON_FILES),$(if $(findstring tests/,$(path)),,$(path))))
JAVASCRIPT_FILES = $(call scripts,js mjs cjs,node)
SHELL_FILES = $(call scripts,sh bash,sh|bash|dash)
LINTERS = .podium/cache/linters

# A linter is installed only when there is a file for it.
lint-scripts:
	$(if $(PYTHON_FILES),@[ -d $(LINTERS)/python ] || python3 -m pip install -q --target $(LINTERS)/python ruff==0.14.0 mypy==1.18.2)
	$(if $(PYTHON_FILES),$(LINTERS)/python/bin/ruff check --no-cache $(PYTHON_FILES))
	$(if $(PYTHON_SOURCES),PYTHONPATH=$(LINTERS)/python python3 -m mypy --strict --scripts-are-modules --cache-dir $(LINTERS)/mypy $(PYTHON_SOURCES))
	$(if $(JAVASCRIPT_FILES),@$(MAKE) --silent $(LINTERS)/eslint.config.cjs)
	$(if $(JAVASCRIPT_FILES),$(LINTERS)/node_modules/.bin/eslint --config $(LINTERS)/eslint.config.cjs $(JAVASCRIPT_FILES))
	$(if $(SHELL_FILES),$(call install,shellcheck))
	$(if $(SHELL_FILES),shellcheck $(SHELL_FILES))

$(LINTERS)/eslint.config.cjs:
	$(call install,$(if $(shell command -v npm),,npm))
	npm install --silent --no-audit --ignore-scripts --prefix $(LINTERS) eslint@9 @eslint/js@9 globals@16
	echo 'const {browser, node} = require("globals");' \
	'module.exports = [require("@eslint/js").configs.recommended, {languageOptions: {globals: {...browser, ...node}}}];' > $@

# Checks the licences, sources and security advisories of dependencies.
# Debian does not package cargo-deny, and compiling it takes minutes, so conda-forge is tried first.
deny: export PATH := $(PATH):$(abspath .podium/cache/deny/bin)
deny:
	@command -v cargo-deny >/dev/null || micromamba create -qy -p $(abspath .podium/cache/deny) -c conda-forge cargo-deny 2>/dev/null || \
	cargo install --locked --debug cargo-deny
	@# cargo-deny reads the crates of all platforms, but a build fetches only those of the target.
	cargo fetch --locked --quiet
	cargo deny --offline --locked check bans licenses sources
	@# Advisories are checked only if there is a local copy of the database.
	@if [ -d "$${CARGO_HOME:-$$HOME/.cargo}/advisory-dbs" ]; then cargo deny --offline --locked check advisories; fi

# Tests that use namespaces and cgroups fail without root. The RAID 1 tests run in `make vm`.
unit: test-deps kube-apiserver
	$(AS_ROOT) $(NEXTEST) \
	--no-fail-fast -E 'not (package(podium-qemu-tests) + binary_id(podium-disks::mirror) + $(PLANTED) + $(LONG))'

# The reference of the differential test. If it cannot be installed, only that test fails.
KUBERNETES = 1.34.3
REFERENCE = $(abspath .podium/cache/kube-apiserver-$(KUBERNETES))
kube-apiserver:
	-@[ -x $(REFERENCE)/bin/kube-apiserver ] || micromamba create -qy -p $(REFERENCE) -c conda-forge kubernetes-server=$(KUBERNETES) etcd=3.4.16

# Runs every case of docs/internals/differential-test.md.
differential: test-deps kube-apiserver
	PODIUM_DIFFERENTIAL_SEED=$(SEED) PODIUM_DIFFERENTIAL_ONLY='$(value ONLY)' PODIUM_DIFFERENTIAL_CACHE=$(abspath $(CACHE)) \
	PODIUM_DIFFERENTIAL_REPORT=$(abspath .podium/differential) \
	$(NEXTEST) --no-capture -E 'package(podium-differential) & $(LONG)'

# Records additions to the public surface, and generates cli.md and api-differences.md in docs/reference.
update-snapshots:
	PODIUM_UPDATE_SNAPSHOTS=1 $(NEXTEST) --no-fail-fast -E 'package(=podium) & test(/^(surface|help)::/) + test(=differences::documentation_lists_the_differences)'

sim:
	cargo run --release --locked -p podium-sim $(if $(BUG),--features planted-bugs) -- --seed $(SEED) --steps $(STEPS) \
	$(if $(filter command%,$(origin NODES)),--nodes $(NODES)) $(if $(LOAD),--load $(LOAD)) $(if $(BUG),--bug $(BUG))

# Replays one seed of a node-loss guarantee: docs/internals/simulator.md.
loss:
	cargo run --release --locked -p podium-sim -- loss --seeds 1 --first $(SEED) $(if $(GUARANTEE),--guarantee $(GUARANTEE))

sim-all: test-build
	$(TESTING)/podium-sim run --seeds $(SEEDS) --fresh $(FRESH)
	$(TESTING)/podium-sim run --load tenants --nodes 3 --seeds 2
	$(TESTING)/podium-sim run --load claims --nodes 3 --seeds 3
	$(TESTING)/podium-sim volumes --seeds 1200 --fresh $$((30 * $(FRESH)))

# Runs every seed against every node-loss guarantee.
loss-all: test-build
	$(TESTING)/podium-sim loss --seeds $(LOSSES) --fresh $(FRESH)

# Checks that the tests detect every injected bug. Shipped binaries are built without the `planted-bugs` feature.
planted:
	$(NEXTEST) --no-fail-fast -E '($(PLANTED)) - ($(LONG))'

# program: a crate and a test. Prints the path of a test binary that runs in a VM, because the host's kernel may lack features.
program = $$($(TEST_CARGO) test --profile testing $(TESTS) --no-run --message-format json | \
	sed -n '/$(1)/s|.*"executable":"\([^"]*/$(2)-[^"]*\)".*|\1|p')

# e2e: a filter, and optionally a number of threads (.config/nextest.toml). Native machines need root; the cache stays the user's.
e2e = PODIUM=$(PODIUM) PODIUM_IMAGE=$(abspath $(IMAGE)) $(AS_ROOT) $(NEXTEST) --no-fail-fast \
	--profile e2e --test-threads $(or $(2),$$((2 * $$(nproc)))) -E '$(1)' \
	$(RESTORE_OWNER)
RESTORE_OWNER = $(if $(SUDO),; code=$$?; sudo chown -hR "$$(id -u):$$(id -g)" .podium; exit $$code)
NATIVE = binary(=vm) & test(native::)

# The end-to-end tests, on the native provider and in QEMU.
vm: test-deps
	PODIUM_DATAPLANE_TESTS=$(call program,podium-dataplane,kernel) PODIUM_MIRROR_TESTS=$(call program,podium-disks,mirror) \
	$(call e2e,package(podium-qemu-tests) - $(LONG))

# Only the end-to-end tests that use the native provider.
native: test-deps
	$(call e2e,$(NATIVE) - $(LONG))

# The tests that are too slow for CI. The traffic tests also run in QEMU, to cover the image's kernel and WireGuard.
long: test-build image test-deps kube-apiserver
	$(call install,buildah curl mmdebstrap)
	PODIUM_KILLS=20 $(call e2e,$(LONG) + (binary(=vm) & test(/^process_restart::/)))
	PODIUM_TEST_PROVIDER=qemu $(call e2e,$(NATIVE) & test(/^(traffic|pod_environment)::/),1)
	$(MAKE) --no-print-directory sim-all loss-all SEEDS=300 FRESH=50

# Upgrades from the commit FROM, whose CLI and image are built once: docs/internals/upgrade-test.md.
upgrade-test: image test-deps
	PODIUM=$(PODIUM) PODIUM_IMAGE=$(abspath $(IMAGE)) cargo run --locked -p podium-qemu-tests --bin podium-e2e -- \
	release-upgrade --from $(FROM) $(if $(PARTS),--parts $(PARTS))

# Runs on an x86-64 host.
test-arm64: toolchain-arm64 test-deps image
	$(call install,$(QEMU_PACKAGES_arm64))
	@$(MAKE) --no-print-directory image ARCH=arm64
	PODIUM=$(PODIUM) PODIUM_IMAGE=$(abspath $(IMAGE)) cargo run --locked -p podium-qemu-tests --bin podium-e2e -- \
	arm64 --arm64-image $(abspath $(call image_of,arm64))

check-macos:
	scripts/check-macos.sh

# Compares Podium with its peers, on an idle host: docs/reference/benchmarks.md. PARTS=api,boot selects benchmarks.
bench: image test-deps kube-apiserver
	$(call install,nginx-light wrk dnsperf crun)
	cargo build $(PROGRAMS) -p podium-bench -p podium-scale $(if $(findstring losses,$(PARTS)),-p podium-sim)
	$(SUDO) $(RELEASE)/podium-bench --image $(IMAGE) --programs $(RELEASE) --kubernetes $(REFERENCE)/bin \
	--page docs/reference/benchmarks.md $(if $(PARTS),--only $(PARTS)) $(RESTORE_OWNER)

# Runs the extended suites for MINUTES: docs/internals/extended-suites.md. ONLY=seeds,cuts selects suites.
campaign: test-build image test-deps
	$(call install,$(METAL_PACKAGES) $(PEER_PACKAGES) curl)
	$(call install,$(BROWSER_PACKAGES))
	$(TEST_CARGO) build --profile testing $(TESTS) --message-format json-render-diagnostics > .podium/artifacts.json
	PODIUM=$(PODIUM) $(TESTING)/podium-e2e campaign --image $(abspath $(IMAGE)) --simulator $(TESTING)/podium-sim \
	--artifacts .podium/artifacts.json --minutes $(MINUTES) $(if $(ONLY),--only $(ONLY))

# Fuzzes one parser of untrusted input with libFuzzer for MINUTES. SEED selects the parser and seeds the fuzzer.
# The coverage instrumentation works on stable Rust. Shipped binaries contain no fuzzing code.
# libc is linked first: libFuzzer's `memcmp` interceptor needs a dynamic linker, and the binary is static.
FUZZ = .podium/fuzz
# Each parser's corpus persists between runs.
CORPUS = $(FUZZ)/corpus/$$(($(SEED) % $$(grep -c 'seeds: seeds::' qemu-tests/fuzz/src/lib.rs)))
fuzz: build-deps
	$(call install,g++)
	cargo rustc --release --locked -p podium-fuzz --bin podium-fuzz --features libfuzzer --target-dir $(FUZZ)/target --config \
	'target.$(TARGET).rustflags = ["-Cdebug-assertions", "-Coverflow-checks", "-Cpasses=sancov-module", "-Cllvm-args=-sanitizer-coverage-level=4", "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters", "-Cllvm-args=-sanitizer-coverage-pc-table", "-Cllvm-args=-sanitizer-coverage-trace-compares"]' \
	-- -l static:-bundle=c
	mkdir -p $(FUZZ)/found $(CORPUS)
	PODIUM_FUZZ=$(SEED) PODIUM_FUZZ_SEEDS=$(CORPUS) $(FUZZ)/target/$(TARGET)/release/podium-fuzz $(CORPUS) -verbosity=0 -print_final_stats=1 \
	-seed=$(SEED) -max_total_time=$$(($(MINUTES) * 60)) -timeout=10 -rss_limit_mb=1024 -artifact_prefix=$(FUZZ)/found/ 2>&1

# Load-tests the control plane with hollow nodes: docs/internals/scale.md. STORIES=pods,death selects scenarios.
scale: build-deps
	cargo run --profile $(BUILD_PROFILE) --locked -p podium-scale -- $(if $(filter command%,$(origin NODES)),--nodes $(NODES)) \
	$(if $(MEMBERS),--members $(MEMBERS)) $(if $(FACTOR),--factor $(FACTOR)) \
	$(if $(PODS),--pods $(PODS)) $(if $(STORIES),--stories $(STORIES)) $(if $(DEADLINE),--deadline $(DEADLINE))

# Soak-tests three members for two hours, or MINUTES: docs/internals/soak.md. Different SEEDs can run concurrently.
soak: build-deps
	cargo run --release --locked -p podium-scale -- soak $(if $(filter command%,$(origin MINUTES)),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED))

clean:
	rm -rf .podium/clusters .podium/test-image $(foreach arch,$(ALL_ARCHES),$(call image_of,$(arch)))
