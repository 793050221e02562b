#!/bin/sh
# Installs the release at the URL $RELEASE, if $KEY has signed it, and starts the rig file $FILE.
set -eu
key=$(realpath "$KEY")
prefix=$(mktemp -d "$RUNNER_TEMP/podium.XXXXXX")
(
    cd "$prefix"
    curl -fsS -L --remote-name-all "$RELEASE/SHA256SUMS" "$RELEASE/SHA256SUMS.sig"
    openssl pkeyutl -verify -pubin -inkey "$key" -rawin -in SHA256SUMS -sigfile SHA256SUMS.sig
    version=$(sed -n 's/.* podium-\(.*\)-linux-amd64\.tar\.gz$/\1/p' SHA256SUMS)
    cli=podium-$version-linux-amd64.tar.gz
    image=podium-$version-image.tar.gz
    curl -fsS -L --remote-name-all "$RELEASE/$cli" "$RELEASE/$image"
    for archive in "$cli" "$image"; do
        grep -F " $archive" SHA256SUMS | sha256sum --check
    done
    mkdir -p share/podium
    tar -xzf "$cli"
    tar -xzf "$image" -C share/podium
)
echo "$prefix/bin" >>"$GITHUB_PATH"
result=$("$prefix/bin/podium" up --file "$FILE" --output json)
echo "KUBECONFIG=$(printf %s "$result" | jq -r .kubeconfig)" >>"$GITHUB_ENV"
