#!/usr/bin/env bash
# Downloads programs of tools.txt into .podium/cache/tools/bin, unless they are there. CONDA_FORGE names a mirror of the channel.
#
#   fetch-tools.sh NAME...
set -euo pipefail
cd "$(dirname "$0")/.."
tools=.podium/cache/tools

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

[ "$(uname -sm)" = "Linux x86_64" ] || fail "The tests need $*, which are provided only for x86-64 Linux."
mkdir -p $tools/bin
scratch=$(mktemp -d -p $tools)
trap 'rm -rf "$scratch"' EXIT

for name; do
    read -r _ package digest < <(grep "^$name " scripts/tools.txt) || fail "scripts/tools.txt has no program named $name."
    if [ -x "$tools/bin/$name" ] && grep -qsx "$digest" "$tools/$name.sha256"; then
        continue
    fi
    url=${CONDA_FORGE:-https://conda.anaconda.org/conda-forge}/linux-64/$package
    curl --fail --silent --show-error --location --retry 3 --output "$scratch/$package" "$url" ||
        fail "Cannot download $name from $url. To use a mirror of conda-forge, set CONDA_FORGE to its URL."
    sha256sum --check --status <<<"$digest  $scratch/$package" || fail "$url does not have the SHA-256 in scripts/tools.txt."
    case $package in
    *.conda) unzip -p "$scratch/$package" 'pkg-*' | tar --zstd --no-same-owner -x -C "$scratch" bin ;;
    *) tar --no-same-owner -xf "$scratch/$package" -C "$scratch" bin ;;
    esac
    mv "$scratch"/bin/* $tools/bin
    echo "$digest" >"$tools/$name.sha256"
done
