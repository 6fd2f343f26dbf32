# Tests, builds and publishes the release of a tag. "Releasing" in CONTRIBUTING.md lists the settings that
# it needs. Every job can be run again: it skips what is already published.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

jobs:
  full-run:
    uses: ./.github/workflows/ci.yml

  # These steps are too long for the full run, and a release must pass them too.
  long-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: golang:1.27-bookworm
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
    container: golang:1.27-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Go derives the program's version from the tag.
          persist-credentials: false
      # A release is built without restored caches.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Debian's Node.js and Python are too old for the client packages.
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: astral-sh/setup-uv@v6
      - run: uv python install --default 3.15 && uv python dir --bin >>"$GITHUB_PATH"
      - run: .ci/nightly portability release install chart
      - run: go run ./deploy/release
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error

  # The extra tkcoord[bin] depends on tkcoord-bin, which is therefore published first.
  pypi-bin:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi-bin
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - run: mkdir wheels && mv dist/tkcoord_bin-*.whl wheels
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheels
          skip-existing: true

  pypi:
    needs: pypi-bin
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - run: mkdir wheels && mv dist/tkcoord-*.whl wheels
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheels
          skip-existing: true

  npm:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: npm
    permissions:
      contents: read
      id-token: write # for trusted publishing
    steps:
      - uses: actions/checkout@v5
        with:
          sparse-checkout: deploy/release
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: deploy/release/publish-npm.sh dist

  image:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: image
    permissions: {}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Push the image for both architectures
        env:
          REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          : "${REPOSITORY:?set the variable IMAGE_REPOSITORY to a name such as registry.example.com/tkcoord}"
          version=${GITHUB_REF_NAME#v}
          printenv REGISTRY_PASSWORD | skopeo login --username "$REGISTRY_USER" --password-stdin "${REPOSITORY%%/*}"
          skopeo copy --all --preserve-digests "oci-archive:dist/tkcoord-$version.image.tar" "docker://$REPOSITORY:$version"

  # The release is announced last, when everything that it mentions can be installed.
  announce:
    needs: [pypi, npm, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Publish the release with all of its files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes --prerelease="$IS_PRERELEASE"
          is_draft=$(gh release view "$GITHUB_REF_NAME" --json isDraft --jq .isDraft)
          if [ "$is_draft" = true ]; then
            gh release upload "$GITHUB_REF_NAME" dist/* --clobber
            gh release edit "$GITHUB_REF_NAME" --draft=false
          fi
