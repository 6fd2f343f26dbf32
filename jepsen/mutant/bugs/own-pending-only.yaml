about: counts only the pending units of the holder that asks for a lease
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: rateEngine.grant
    before: x.setFree(free)
    code: |
      if BUG {
          free += x.Unspent() - after.Unspent()
      }
