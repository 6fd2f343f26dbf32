version: 2

updates:
  # These modules follow the product through `replace`, so one pull request must update them all.
  - package-ecosystem: gomod
    directories: [/, /jepsen, /interop, /interop/envoy, /examples/subscriptions]
    schedule:
      interval: weekly
    groups:
      go:
        patterns: ["*"]
        exclude-patterns: ["github.com/hashicorp/*", "go.etcd.io/bbolt"]
      # Consensus and storage get a review of their own. docs/decisions/dependencies.md lists the
      # versions that are known not to work together.
      raft:
        patterns: ["github.com/hashicorp/*", "go.etcd.io/bbolt"]
    commit-message:
      prefix: deps

  - package-ecosystem: gomod
    directories: [/tools, /tools/lint, /tools/nfpm, /interop/grpcurl]
    schedule:
      interval: monthly
    allow:
      - dependency-type: all # Go records the modules of tools as indirect dependencies.
    groups:
      tools:
        patterns: ["*"]
    commit-message:
      prefix: deps

  - package-ecosystem: pip
    directories: [/interop/python, /clients/python]
    schedule:
      interval: monthly
    groups:
      python:
        patterns: ["*"]
    commit-message:
      prefix: deps

  - package-ecosystem: npm
    directories: [/interop/node, /clients/typescript]
    schedule:
      interval: monthly
    groups:
      node:
        patterns: ["*"]
    commit-message:
      prefix: deps

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/prepare]
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
    commit-message:
      prefix: ci
