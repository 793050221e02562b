#!/usr/bin/env bash
# Cargo's RUSTC_WORKSPACE_WRAPPER for the `testing` profile.
#
# Clippy is the compiler, so that linting and testing share one build. Tests and examples are not optimised, which a Cargo profile
# cannot express: it applies to all targets of a package.
#
# This needs Bash: dash drops environment variables such as CARGO_BIN_EXE_podium-scale.
case " $* " in
*" --test "* | */examples/*.rs" "*) set -- "$@" -C opt-level=0 -C debug-assertions=on -C strip=debuginfo ;;
esac
exec clippy-driver "$@" -D warnings
