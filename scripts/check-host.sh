#!/bin/sh
# Checks the build host for the Makefile, before anything is compiled. Packages have their Debian names. On Debian and Ubuntu, missing
# packages are installed; on Fedora, they are named.
#
#   check-host.sh build PACKAGE...     the OS, Rust, the packages and static linking
#   check-host.sh packages PACKAGE...  only the packages
#   check-host.sh tests                what the tests need and no package provides: Rust components, root and kernel features
#   check-host.sh cross ARCH CPU       the toolchain for another architecture, such as `arm64 aarch64`
set -eu
cd "$(dirname "$0")/.."

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

# Prints the package manager. A program's presence is no evidence: Fedora packages dpkg and apt, and Debian packages rpm and dnf.
manager() {
    case " $(sed -n 's/^ID\(_LIKE\)\{0,1\}=//p' /etc/os-release 2>/dev/null | tr "\n\"'" '   ')" in
    *" debian "* | *" ubuntu "*) echo apt ;;
    *" fedora "*) echo dnf ;;
    esac
}

fedora_names() {
    for package; do
        case $package in
        bird2) echo bird ;;
        busybox-static) echo busybox ;;
        fdisk) echo util-linux ;;
        fonts-inter) echo rsms-inter-fonts ;;
        g++) echo gcc-c++ libstdc++-static ;;
        gpgv) echo gnupg2 ;;
        iproute2) echo iproute ;;
        ipxe-qemu) echo ipxe-roms-qemu ;;
        libc6-dev) echo glibc-static ;;
        libelf-dev) echo elfutils-libelf-devel ;;
        libseccomp-dev) echo libseccomp-devel libseccomp-static ;;
        nginx-light) echo nginx ;;
        ovmf) echo edk2-ovmf ;;
        pkg-config) echo pkgconf-pkg-config ;;
        qemu-efi-aarch64) echo edk2-aarch64 ;;
        qemu-system-arm) echo qemu-system-aarch64 ;;
        qemu-utils) echo qemu-img ;;
        sbsigntool) echo sbsigntools ;;
        shellcheck) echo ShellCheck ;;
        systemd-boot-efi) echo systemd-boot-unsigned ;;
        zlib1g-dev) echo zlib-devel zlib-static ;;
        *) echo "$package" ;;
        esac
    done
}

# Prints the packages that dpkg has not installed, each after a space. A name without an architecture means the host's.
missing_debs() {
    host=$(dpkg --print-architecture)
    for package; do
        case $package in
        *:*) architecture=${package#*:} ;;
        *) architecture="($host|all)" ;;
        esac
        dpkg-query -W -f='${Status} ${Architecture}\n' "$package" 2>/dev/null | grep -Eq "ok installed $architecture\$" ||
            printf ' %s' "$package"
    done
}

enabled_units() {
    find /etc/systemd/system -path '*.wants/*' -printf '%f\n' 2>/dev/null | sort -u
}

# shellcheck disable=SC2086 # The lists are split into words.
packages() {
    case $(manager) in
    apt)
        missing=$(missing_debs "$@")
        [ -n "$missing" ] || return 0
        sudo=$([ "$(id -u)" = 0 ] || echo sudo)
        units_before=$(enabled_units)
        { $sudo apt-get update -qq && $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $missing; } ||
            fail "Cannot install the missing packages. As root, run:" "  apt-get install --no-install-recommends$missing"
        # Debian enables the services that it installs, such as the benchmarks' nginx. The tests start their own instances.
        for unit in $(enabled_units | grep -vxF "$units_before"); do
            if [ -d /run/systemd/system ]; then $sudo systemctl stop "$unit"; fi
            $sudo find /etc/systemd/system -type l -path "*.wants/$unit" -delete
        done
        ;;
    dnf)
        missing=
        for package in $(fedora_names "$@"); do
            rpm --quiet -q --whatprovides "$package" || missing="$missing $package"
        done
        [ -z "$missing" ] || fail "Packages are missing. Run:" "  sudo dnf install$missing"
        ;;
    *) echo "Cannot check packages on this distribution. Podium needs the equivalents of Debian's $*." >&2 ;;
    esac
}

rust() {
    wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    { has cargo && has rustc; } || fail "Podium needs Rust $wanted or later: see https://rustup.rs."
    found=$(rustc --version | cut -d' ' -f2)
    printf '%s\n' "$wanted" "$found" | sort --check=quiet --version-sort ||
        fail "Podium needs Rust $wanted or later, but rustc is $found. Run:" "  rustup update stable"
}

# The image's binaries are static, and distributions often ship only shared libraries.
static_libraries() {
    has "$1" || fail "There is no C compiler named $1."
    for library in c seccomp elf z; do
        echo 'int main(void) { return 0; }' | "$1" -static -x c - "-l$library" -o /dev/null ||
            fail "$1 cannot link lib$library.a. If your distribution has no package with it, build the library and add its" \
                "directory to LIBRARY_PATH. To install Podium without building it, see docs/install/installation.md."
    done
}

build() {
    case $(uname -sm) in
    "Linux x86_64" | "Linux aarch64") ;;
    *) fail "Podium builds on Linux for x86-64 or arm64, not on $(uname -sm). To build only the CLI, run:" \
        "  cargo install --locked --path cli/podium" ;;
    esac
    rust
    packages "$@"
    # Fedora has no libelf.a. libbpf's build asks for it, but the shim uses only libbpf's system call wrappers, so an empty one will do.
    if [ "$(cc -print-file-name=libelf.a)" = libelf.a ]; then
        mkdir -p .podium/cache/lib
        echo '!<arch>' >.podium/cache/lib/libelf.a
    fi
    static_libraries cc
}

# Reports every unmet requirement, not only the first. The probes run in new namespaces and change nothing on the host.
tests() {
    problems=
    require() {
        message=$1
        shift
        "$@" >/dev/null 2>&1 || problems="$problems
  - $message"
    }
    as_root() {
        if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
    }
    require "Clippy: rustup component add clippy" clippy-driver --version
    require "rustfmt: rustup component add rustfmt" rustfmt --version
    require "a Git checkout" git rev-parse HEAD
    require "Linux 6.1 or later" sh -c '{ echo 6.1; uname -r; } | sort --check=quiet --version-sort'
    require "cgroup v2 at /sys/fs/cgroup or /sys/fs/cgroup/unified" grep -Eq ' /sys/fs/cgroup(/unified)? cgroup2 ' /proc/mounts
    if as_root unshare --mount --net true; then
        require "loop devices" as_root losetup --find
        require "overlayfs" as_root sh -c 'grep -qw overlay /proc/filesystems || modprobe --dry-run overlay'
        require "nftables" as_root unshare --net nft add table inet probe
        require "TAP devices" as_root unshare --net ip tuntap add probe mode tap
        require "bridges" as_root unshare --net ip link add type bridge
        require "veth devices" as_root unshare --net ip link add type veth
        require "VXLAN" as_root unshare --net ip link add type vxlan id 1 dstport 4789
    else
        require "root or sudo, with the permission to create namespaces" false
    fi
    [ -z "$problems" ] || fail "The tests cannot run on this host. They need:$problems"
}

# Adding an architecture to dpkg affects the whole host, so that is left to the user.
cross() {
    target=$2-unknown-linux-gnu
    if [ "$(manager)" = apt ]; then
        set -- "$1" "$2" "gcc-$(echo "$2" | tr _ -)-linux-gnu" "libc6-dev:$1" "libelf-dev:$1" "libseccomp-dev:$1" "zlib1g-dev:$1"
        dpkg --print-foreign-architectures | grep -qx "$1" ||
            fail "Building for $1 needs its libraries. Run this, and make will install them:" "  sudo dpkg --add-architecture $1"
        (shift 2 && packages "$@")
    fi
    static_libraries "$2-linux-gnu-gcc"
    [ -d "$(rustc --print target-libdir --target "$target")" ] ||
        fail "Rust has no standard library for $1. Run:" "  rustup target add $target" \
            "Without rustup, use Debian's rustc-web and cargo-web with libstd-rust-web-dev:$1."
}

case ${1-} in
build | packages | tests | cross) "$@" ;;
*) fail "usage: $0 build|packages PACKAGE... | tests | cross ARCH CPU" ;;
esac
