#!/usr/bin/env bash
# Builds the manual as a site in .podium/site. Fails on a warning of mdBook, and on a broken link or anchor within the site.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=.podium/cache/tools/bin
site=$PWD/.podium/site

scripts/fetch-tools.sh mdbook lychee

# mdBook succeeds despite warnings, such as one about a <PLACEHOLDER> that it takes for an HTML tag.
if ! warnings=$(MDBOOK_LOG=warn $tools/mdbook build docs 2>&1) || [ -n "$warnings" ]; then
    printf '%s\n' "$warnings" >&2
    exit 1
fi
$tools/lychee --offline --include-fragments --no-progress --root-dir "$site" "$site/**/*.html"
echo "The site is in $site."
