name: Prepare
description: Lets git use the checkout inside the container, installs Node.js, and restores Go's caches.

runs:
  using: composite
  steps:
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    # Debian's Node.js is too old for the TypeScript package.
    - uses: actions/setup-node@v4
      with:
        node-version: 20
    - uses: actions/cache@v4
      with:
        path: |
          /go/pkg/mod
          ~/.cache/go-build
        key: go-${{ github.job }}-${{ hashFiles('**/go.sum') }}
        restore-keys: go-
