# Build, run and test Podium. `make up` and `make test` work on a fresh Debian 12 with git, make and stable Rust.
# On other hosts, scripts/check-host.sh says what is missing.

NODES ?= 3
MEMORY ?= 512
NAME ?= demo
SEED ?= 1
STEPS ?= 3000
SEEDS ?= 66
# Number of additional random seeds. With 0, the same commit gives the same result.
FRESH ?= 0
# Seeds per node-loss guarantee. With fewer, a 99th-percentile bound would apply to every case.
LOSSES ?= 106
MINUTES ?= 60
# The releases that `make test-release` upgrades from, newest first: 0.4.0 and 0.3.0.
EARLIER_RELEASES = 536b37a4 904f1129
FROM ?= $(firstword $(EARLIER_RELEASES))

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
export CARGO_TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
# scripts/fetch-tools.sh downloads programs to this directory.
TOOLS = $(abspath .podium/cache/tools/bin)
export PATH := $(TOOLS):$(PATH):/usr/sbin:/sbin
# The Cargo profile of the shipped binaries: `release` builds faster, `dist` runs faster.
BUILD_PROFILE = release
release test-release production-image bench scale soak: BUILD_PROFILE = dist
# binaries: an architecture. Returns Cargo's output directory for it and that profile.
binaries = $(CARGO_TARGET_DIR)/$(call target,$(1))/$(BUILD_PROFILE)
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
# A third-party BGP router, NFS server and database, for interoperability tests.
PEER_PACKAGES = bird2 nfs-ganesha nfs-ganesha-vfs sqlite3
# The libvirt guide.
LIBVIRT_PACKAGES = dnsmasq-base iptables libvirt-clients libvirt-daemon-system sudo virtinst
RELEASE_PACKAGES = qemu-utils xorriso
# For scripts/fetch-tools.sh.
FETCH_PACKAGES = bzip2 curl unzip zstd
TEST_PACKAGES = $(RELEASE_PACKAGES) $(FETCH_PACKAGES) buildah shellcheck openssl busybox-static cpio dnsmasq-base fdisk iproute2 jq kea-dhcp4-server nftables nginx perl python3 python3-pip python3-pytest sbsigntool swtpm systemd-boot-efi umoci

# The shipped binaries.
PROGRAMS = --profile $(BUILD_PROFILE) --locked -p podium -p podium-init -p podium-node -p podium-shim

# install: Debian packages. A host that has all of them needs neither root nor a network.
install = @scripts/check-host.sh packages $(1)

MAKEFLAGS += --no-print-directory
.PHONY: help up down image production-image release programs build-deps run-deps clean sim loss upgrade-test test-arm64 check-macos bench campaign fuzz scale soak
.PHONY: $(foreach arch,$(ALL_ARCHES),programs-$(arch) release-images-$(arch) toolchain-$(arch))
help:
	@echo "make up            boot a cluster in QEMU (NODES=$(NODES) MEMORY=$(MEMORY) NAME=$(NAME); FORWARD=8080:30080 DISK=100G OFFLINE=1)"
	@echo "make down          shut the cluster down"
	@echo "make image         build the OS image in $(IMAGE) (ARCH=amd64 or ARCH=arm64)"
	@echo "make production-image  the same, optimised for speed and with the full kernel (HARDWARE=metal or HARDWARE=cloud)"
	@echo "make release       build a signed release in $(RELEASED) (PODIUM_RELEASE_KEY=FILE SOURCE_CONTACT=ADDRESS, or THROW_AWAY=1; ARCHES='amd64 arm64')"
	@echo "make test          run everything that CI runs; see docs/internals/testing.md"
	@echo "make test-crate    rebuild and run one crate's tests (CRATE=podium-controllers ONLY=deployment)"
	@echo "make test-full     run the QEMU tests, the long tests and the seeds (PARTS=boot,seeds or PARTS=long-%)"
	@echo "make test-release  run every test that a release needs, with the profile dist (PARTS=suite-docs)"
	@echo "make upgrade-test  test an upgrade from an earlier commit (FROM=$(FROM) PARTS=rolling,backup,disks,module)"
	@echo "make test-arm64    test a cluster of both architectures"
	@echo "make check-macos   check that the CLI compiles for macOS"
	@echo "make differential  compare the API server with kube-apiserver (ONLY=REGEX SEED=$(SEED))"
	@echo "make suite         run one extended test suite (ONLY=traffic)"
	@echo "make campaign      run the extended test suites (MINUTES=$(MINUTES))"
	@echo "make bench         compare Podium with its peers; see docs/reference/benchmarks.md"
	@echo "make scale         load-test the control plane with hollow nodes (NODES=100,1000,5000,10000 MEMBERS=1)"
	@echo "make soak          run three control-plane members under load and faults for two hours"
	@echo "make sim           replay one simulator seed (SEED=$(SEED) STEPS=$(STEPS))"

up down: export PODIUM_DIR ?= .podium
up: IMAGE_FLAGS = --fast
up: run-deps image
	$(PODIUM) up --name $(NAME) --nodes $(NODES) --memory $(MEMORY) $(addprefix --forward ,$(FORWARD)) \
	$(addprefix --disk ,$(DISK)) $(if $(filter-out 0,$(OFFLINE)),--offline)

down:
	$(PODIUM) down --name $(NAME)

# With IMAGE_STAMPS, a directory, each architecture's image is built only once.
IMAGE_STAMP = $(addsuffix /$(ARCH),$(IMAGE_STAMPS))
# If a locked package is no longer available, this reports it and uses the newest version of the same series.
image: $(addprefix programs-,$(filter $(ALL_ARCHES),$(ARCH))) programs
	$(if $(wildcard $(IMAGE_STAMP)),@:,$(call build_image,$(ARCH)) $(IMAGE_FLAGS) --allow-newer --out $(call image_of,$(ARCH)))
	$(if $(IMAGE_STAMP),@touch $(IMAGE_STAMP))

# The binaries that `make release` ships and the benchmarks measure.
production-image: HARDWARE = metal
production-image:
	@$(MAKE) image BUILD_PROFILE=$(BUILD_PROFILE) IMAGE_FLAGS='--hardware $(HARDWARE) $(IMAGE_FLAGS)'

# build_image: an architecture.
build_image = $(PODIUM) image build --arch $(1) --programs $(call binaries,$(1))

# Builds the VM and bare-metal images from the locked packages. URL is the download location. See docs/internals/releases.md.
release:
	@[ -n "$${PODIUM_RELEASE_KEY}$(THROW_AWAY)" ] || { echo "A release is signed: PODIUM_RELEASE_KEY holds a key of 'podium image key'," \
	"or names its file. To try it without one: make release THROW_AWAY=1" >&2; exit 2; }
	@[ -n "$${SOURCE_CONTACT}$(THROW_AWAY)" ] || { echo "A release offers the source code of its GPL parts: SOURCE_CONTACT says where to ask." >&2; exit 2; }
	$(if $(THROW_AWAY),@echo "warning: security advisories are NOT checked for a trial release" >&2,@$(MAKE) advisories)
	@command -v dpkg-deb >/dev/null || { echo "make release needs Debian or a derivative." >&2; exit 2; }
	$(call install,$(RELEASE_PACKAGES))
	@$(MAKE) build-deps $(addprefix toolchain-,$(ARCHES))
	@echo "Building a release for: $(ARCHES)"
	@$(MAKE) programs BUILD_PROFILE=$(BUILD_PROFILE)
	$(if $(filter-out 0,$(ALLOW_OUTDATED)),,@$(PODIUM) image pin --check || \
	{ echo "To release these packages anyway: make release ALLOW_OUTDATED=1" >&2; exit 2; })
	@$(MAKE) $(addprefix release-images-,$(ARCHES)) BUILD_PROFILE=$(BUILD_PROFILE)
	rm -rf $(RELEASED)
	$(PODIUM) release $(RELEASED) $(if $(URL),--url $(URL)) $(if $(THROW_AWAY),--throw-away-key) $${SOURCE_CONTACT:+--source-contact "$$SOURCE_CONTACT"} \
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

include scripts/tests.mk

sim:
	cargo run --release --locked -p podium-sim $(if $(BUG),--features planted-bugs) -- --seed $(SEED) --steps $(STEPS) \
	$(if $(filter command%,$(origin NODES)),--nodes $(NODES)) $(if $(LOAD),--load $(LOAD)) $(if $(BUG),--bug $(BUG))

# Replays one seed of a node-loss guarantee: docs/internals/simulator.md.
loss:
	cargo run --release --locked -p podium-sim -- loss --seeds 1 --first $(SEED) $(if $(GUARANTEE),--guarantee $(GUARANTEE))

# Upgrades from the commit FROM, whose CLI and image are built once: docs/internals/upgrade-test.md.
# That build is a step of its own, because tests run as root.
upgrade-test: test-build image
	$(TESTING)/podium-e2e build-release $(FROM)
	PODIUM_UPGRADE_FROM=$(FROM) PODIUM_UPGRADE_PARTS=$(PARTS) $(call run_suite,$(call suite_tests,release-upgrade))

# Runs on an x86-64 host.
test-arm64: toolchain-arm64 test-build image
	$(call install,$(QEMU_PACKAGES_arm64))
	@$(MAKE) image ARCH=arm64
	PODIUM_ARM64_IMAGE=$(abspath $(call image_of,arm64)) $(call run_suite,$(call suite_tests,arm64))

check-macos:
	scripts/check-macos.sh

# Compares Podium with its peers, on an idle host: docs/reference/benchmarks.md. PARTS=api,boot selects benchmarks.
bench: test-deps image
	$(call install,nginx-light wrk dnsperf crun time)
	@scripts/fetch-tools.sh restic
	cargo build $(PROGRAMS) -p podium-bench -p podium-scale $(if $(findstring losses,$(PARTS)),-p podium-sim)
	$(SUDO) env PODIUM=$(abspath $(PODIUM)) $(RELEASE)/podium-bench --image $(IMAGE) --programs $(RELEASE) --kubernetes $(TOOLS) \
	--page docs/reference/benchmarks.md $(if $(PARTS),--only $(PARTS)) \
	$(if $(SUDO),; code=$$?; sudo chown -hR "$$(id -u):$$(id -g)" .podium; exit $$code)

# Runs the extended suites for MINUTES: docs/internals/extended-suites.md. ONLY=seeds,cuts selects suites.
campaign: suite-build simulator
	$(TESTING)/podium-e2e campaign --simulator $(RELEASE)/podium-sim --minutes $(MINUTES) $(if $(ONLY),--only $(ONLY))

# Fuzzes one parser of untrusted input with libFuzzer for MINUTES. SEED selects the parser and seeds the fuzzer.
# The coverage instrumentation works on stable Rust. Shipped binaries contain no fuzzing code.
# libc is linked first: libFuzzer's `memcmp` interceptor needs a dynamic linker, and the binary is static.
FUZZ = $(abspath .podium/fuzz)
# Each parser's corpus persists between runs.
fuzz: build-deps
	$(call install,g++)
	cargo rustc --release --locked -p podium-fuzz --bin podium-fuzz --features libfuzzer --target-dir $(FUZZ)/target --config \
	'target.$(TARGET).rustflags = ["-Cdebug-assertions", "-Coverflow-checks", "-Cpasses=sancov-module", "-Cllvm-args=-sanitizer-coverage-level=4", "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters", "-Cllvm-args=-sanitizer-coverage-pc-table", "-Cllvm-args=-sanitizer-coverage-trace-compares"]' \
	-- -l static:-bundle=c
	mkdir -p $(FUZZ)/found $(FUZZ)/corpus
	cd $(FUZZ)/corpus && PODIUM_FUZZ=$(SEED) $(FUZZ)/target/$(TARGET)/release/podium-fuzz . -verbosity=0 -print_final_stats=1 \
	-seed=$(SEED) -max_total_time=$$(($(MINUTES) * 60)) -timeout=10 -rss_limit_mb=1024 -artifact_prefix=$(FUZZ)/found/ 2>&1

# Load-tests the control plane with hollow nodes: docs/internals/scale.md. STORIES=pods,death selects scenarios.
scale: build-deps
	cargo run --profile $(BUILD_PROFILE) --locked -p podium-scale -- $(if $(filter command%,$(origin NODES)),--nodes $(NODES)) \
	$(if $(MEMBERS),--members $(MEMBERS)) $(if $(FACTOR),--factor $(FACTOR)) \
	$(if $(PODS),--pods $(PODS)) $(if $(STORIES),--stories $(STORIES)) $(if $(DEADLINE),--deadline $(DEADLINE))

# Soak-tests three members for two hours, or MINUTES: docs/internals/soak.md. Different SEEDs can run concurrently.
soak: build-deps
	cargo run --profile $(BUILD_PROFILE) --locked -p podium-scale -- soak $(if $(filter command%,$(origin MINUTES)),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED))

clean:
	rm -rf .podium/clusters .podium/test-image $(foreach arch,$(ALL_ARCHES),$(call image_of,$(arch)))
