name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: The NIGHTLY_SEED of the run to repeat. Leave it empty for new seeds.

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: golang:1.27-bookworm
      options: --privileged --init
    outputs:
      seeds: ${{ steps.seeds.outputs.failed }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/nightly
        env:
          NIGHTLY_SEED: ${{ inputs.seed }}
          SEARCH_SECONDS: 300 # With the default, all steps together need about the six hours that a job may take.
      - if: failure()
        id: seeds
        name: Collect the seeds that failed
        run: |
          {
            echo 'failed<<END'
            git diff -- .ci/seeds | sed -n 's/^+\([a-z]\)/\1/p'
            echo END
          } >>"$GITHUB_OUTPUT"
      - if: failure()
        name: Keep the reports of the fault suite
        uses: actions/upload-artifact@v4
        with:
          name: fault-suite
          path: |
            /tmp/tkjepsen-*
            !/tmp/tkjepsen-*/**/bin
          if-no-files-found: ignore

  # This is a job of its own, so that no third-party program runs with permission to write. GitHub
  # runs ci.yml on the pull request once a maintainer pushes the fix to it.
  add-failed-seeds:
    needs: nightly
    if: failure() && needs.nightly.outputs.seeds != ''
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      pull-requests: write
    steps:
      - uses: actions/checkout@v5
      - name: Open a pull request that adds the seeds to .ci/seeds
        env:
          GH_TOKEN: ${{ github.token }}
          SEEDS: ${{ needs.nightly.outputs.seeds }}
        run: |
          echo "$SEEDS" >>.ci/seeds
          git config user.name 'github-actions[bot]'
          git config user.email 'github-actions[bot]@users.noreply.github.com'
          git switch -c "failed-seeds-$GITHUB_RUN_ID-$GITHUB_RUN_ATTEMPT"
          git commit .ci/seeds -m 'ci: add seeds that failed in the nightly run' \
            -m "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/actions/runs/$GITHUB_RUN_ID"
          git push -u origin HEAD
          gh pr create --fill

  # govulncheck needs the internet, and its verdict changes without a commit, so neither script
  # in .ci runs it.
  vulnerabilities:
    runs-on: ubuntu-24.04
    container: golang:1.27-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: go tool -modfile=tools/go.mod govulncheck ./...
        env:
          GOWORK: "off"

  # Links to other sites need the internet too. The step site checks all others.
  external-links:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: lycheeverse/lychee-action@v2
        with:
          args: --no-progress --scheme https --exclude-all-private --exclude '192\.0\.2\.' './**/*.md'
