# The configuration of golangci-lint, which `.ci/run lint` runs in the version of tools/lint/go.mod.
version: "2"

run:
  # The fault hooks, the slow tests, and the tests with a kubelet or systemd are compiled only with
  # these tags. `go build` checks the files that they exclude.
  build-tags: [faults, kubelet, slow, systemd]

linters:
  # The standard set is errcheck, govet, ineffassign, staticcheck and unused.
  default: standard
  enable:
    - errorlint
    - forbidigo
    - gocritic
    - nilnesserr
    - nolintlint
    - unconvert
  settings:
    errcheck:
      exclude-functions:
        - (*bufio.Writer).WriteString # The writer keeps the first error, and Flush returns it.
    errorlint:
      errorf: false # We format an error with %v on purpose where callers must not match it.
    forbidigo:
      forbid:
        - pattern: ^rapid\.(Check|MakeCheck)$
          msg: Call Check of internal/testing/property, which has a fixed seed.
    gocritic:
      disabled-checks:
        - appendAssign # Reusing the memory of another slice is common in the state machine.
        - exitAfterDefer # The examples use log.Fatal to stay short.
        - ifElseChain
    nolintlint:
      require-explanation: true
      require-specific: true
    staticcheck:
      checks:
        - all
        - -QF* # These are optional refactorings for editors, not findings.
        - -ST1005 # An error about a struct field begins with the field's name, in upper case.
        - -ST1016 # It requires one receiver name for all methods of a type.
  exclusions:
    presets:
      - comments
      - std-error-handling
    rules:
      # Tests ignore the errors of their cleanups, compare errors by identity, and use odd inputs.
      - path: _test\.go
        linters: [errcheck, errorlint, gocritic]

formatters:
  enable: [gofmt]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
