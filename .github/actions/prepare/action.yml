name: Prepare
description: Lets git use the checkout inside the container, installs Node.js and Python, and restores Go's caches.

runs:
  using: composite
  steps:
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    # Debian's Node.js and Python are too old for the client packages.
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - uses: astral-sh/setup-uv@v6
    - run: uv python install --default 3.15 && uv python dir --bin >>"$GITHUB_PATH"
      shell: bash
    - uses: actions/cache@v4
      with:
        path: |
          /go/pkg/mod
          ~/.cache/go-build
        key: go-${{ github.job }}-${{ hashFiles('**/go.sum') }}
        restore-keys: go-
