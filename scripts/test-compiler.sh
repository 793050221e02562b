#!/usr/bin/env bash
# Cargo's RUSTC_WORKSPACE_WRAPPER for the test build. Clippy is the compiler, so that linting and testing share one build.
#
# Every Rust release adds lints, so they fail the build only with the workspace's `rust-version`, which CI uses.
#
# This needs Bash: dash drops environment variables such as CARGO_BIN_EXE_podium-scale.
case $("$1" --version) in
"rustc $CARGO_PKG_RUST_VERSION."*) exec clippy-driver "$@" -D warnings ;;
*) exec clippy-driver "$@" --cap-lints warn ;;
esac
