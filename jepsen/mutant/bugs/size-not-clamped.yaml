about: applies the smallest size of a grant after it has clamped the grant to the free units
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: rateEngine.grant
    before: x.setFree(free)
    code: |
      if BUG {
          free = max(free, 1)
      }
