name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  full-run:
    uses: ./.github/workflows/ci.yml

  # These steps are too long for the full run, and a release must pass them too.
  long-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: golang:1.26-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/nightly processes upgrade envoy

  build:
    needs: [full-run, long-tests]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: golang:1.26-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Go derives the program's version from the tag.
          persist-credentials: false
      # A release is built without restored caches.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Debian's Node.js is too old for the TypeScript package. The step release installs Python.
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - run: .ci/nightly portability release chart
      - run: go run ./deploy/release
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      # The draft gets the archives, packages, image, SBOMs and checksums. When a maintainer
      # publishes it, image.yml pushes the image to a registry.
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --generate-notes
