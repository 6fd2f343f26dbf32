name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The fault suite needs root and network namespaces, and the tests need an init process that
    # reaps orphans.
    container:
      image: golang:1.27-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      # A pull request gets the gate. The main branch and the tags of releases get the full run. So
      # does a pull request with failed seeds of the nightly run, because the gate does not run seeds.
      - if: github.event_name == 'pull_request' && !startsWith(github.head_ref, 'failed-seeds-')
        run: .ci/run
      - if: github.event_name != 'pull_request' || startsWith(github.head_ref, 'failed-seeds-')
        run: .ci/run full
      - if: failure()
        name: Keep the reports of the fault suite
        uses: actions/upload-artifact@v4
        with:
          name: fault-suite
          path: |
            /tmp/tkjepsen-*
            !/tmp/tkjepsen-*/**/bin
          if-no-files-found: ignore
