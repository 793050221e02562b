#!/bin/sh
# Runs `cargo check` on the CLI for macOS, without Apple's SDK. Nothing is linked or run.
set -eu
cd "$(dirname "$0")/.."
target=aarch64-apple-darwin

# Without rustup's standard library, use conda-forge's, with the compiler of the same version.
if [ ! -d "$("${RUSTC:-rustc}" --print target-libdir --target $target)" ] && ! rustup target add $target; then
    toolchain=$PWD/.podium/cache/rust-macos
    [ -d "$toolchain" ] || micromamba create -qy -p "$toolchain" -c conda-forge --no-deps \
        rust=1.96 "rust-std-$(uname -m)-unknown-linux-gnu=1.96" rust-std-$target=1.96
    export RUSTC="$toolchain/bin/rustc"
fi

# The build scripts that compile C need the SDK. Cargo skips a script if its `links` name has an override.
ring=ring_core_$(cargo pkgid --locked ring | sed 's/.*@//; s/\./_/g')_
for library in "$ring" lzma zstd; do
    set -- "$@" --config "target.$target.$library.rustc-link-lib=[]"
done
# That of blake3 has no such name, but compiles no C with the feature `pure`.
exec cargo check --locked -p podium --features blake3/pure --target $target "$@"
