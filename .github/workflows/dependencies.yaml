name: dependencies
on:
  schedule:
    - cron: "43 4 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  advisories:
    runs-on: ubuntu-24.04
    container: rust:1.95-bookworm
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make advisories

  pin:
    runs-on: ubuntu-24.04
    container: rust:1.95-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make build-deps
      - run: cargo run --locked -p podium -- image pin
      - uses: actions/upload-artifact@v4
        with:
          name: lock
          path: image/podium-image.lock

  # Only this job can write to the repository, and it builds nothing.
  propose:
    needs: pin
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      actions: write
      contents: write
      pull-requests: write
    env:
      BRANCH: debian-packages
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: lock
          path: image
      - name: Open or update the pull request
        run: |
          git diff --quiet && exit 0
          if git fetch --quiet origin "$BRANCH" && git diff --quiet FETCH_HEAD -- image/podium-image.lock; then exit 0; fi
          git config user.name "github-actions[bot]"
          git config user.email "github-actions[bot]@users.noreply.github.com"
          git switch -c "$BRANCH"
          git commit -m "image: update the locked Debian packages" -m "Newer packages are usually security updates." image/podium-image.lock
          git push --force origin "$BRANCH"
          [ -n "$(gh pr list --head "$BRANCH" --json number --jq '.[]')" ] || gh pr create --head "$BRANCH" --fill
          # A push with this token starts no workflow.
          gh workflow run test.yaml --ref "$BRANCH"
