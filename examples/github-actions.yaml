# Runs tests on a local cluster. Save as .github/workflows/test.yaml. See docs/install/test-clusters.md.
# Checked with actionlint, but never run on GitHub.
#
# Set the variable PODIUM_RELEASE to the URL of a release directory, and commit the release's public key as ci/podium.pub.
name: test
on: [push, pull_request]
permissions:
  contents: read
jobs:
  cluster:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      RELEASE: ${{ vars.PODIUM_RELEASE }}
      VERSION: 0.2.0
      KUBECONFIG: ${{ github.workspace }}/.podium/clusters/demo/kubeconfig
    steps:
      - uses: actions/checkout@v4
      - name: QEMU, with KVM if the runner has it
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends qemu-system-x86
          if [ -e /dev/kvm ]; then sudo chmod a+rw /dev/kvm; fi
      - name: Podium
        working-directory: ${{ runner.temp }}
        run: |
          curl -fsS -L --remote-name-all "$RELEASE/SHA256SUMS" "$RELEASE/SHA256SUMS.sig" \
            "$RELEASE/podium-$VERSION-linux-amd64.tar.gz" "$RELEASE/podium-$VERSION-image.tar.gz"
          openssl pkeyutl -verify -pubin -inkey "$GITHUB_WORKSPACE/ci/podium.pub" -rawin -in SHA256SUMS -sigfile SHA256SUMS.sig
          grep -e -linux-amd64.tar.gz -e -image.tar.gz SHA256SUMS | sha256sum --check
          sudo tar -xzf "podium-$VERSION-linux-amd64.tar.gz" -C /usr/local
          mkdir -p "$GITHUB_WORKSPACE/.podium"
          tar -xzf "podium-$VERSION-image.tar.gz" -C "$GITHUB_WORKSPACE/.podium"
      - name: A cluster with the application's image
        run: |
          docker build --tag shop/web:test .
          docker save shop/web:test | podium up --no-registry --load -
      - name: Test
        run: |
          kubectl apply -f deploy/
          kubectl rollout status deployment/web --timeout=300s
      - if: failure()
        run: podium support --out support.tar
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: support
          path: support.tar
