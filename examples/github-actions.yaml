# Runs tests on a local cluster. Save as .github/workflows/test.yaml. See docs/install/test-clusters.md.
# It has never run on GitHub.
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
    steps:
      - uses: actions/checkout@v4
      # rig.yaml has `load: [docker-daemon:shop/web:test]`, `apply: [deploy]` and `wait: true`.
      - run: docker build --tag shop/web:test .
      - uses: ./.github/actions/setup-podium
        with:
          release: ${{ vars.PODIUM_RELEASE }}
          key: ci/podium.pub
      - run: make test
      - if: failure()
        run: podium cluster support-bundle --out support.tar
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: support
          path: support.tar
