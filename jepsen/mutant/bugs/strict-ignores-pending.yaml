about: decides strict checks without the pending units
models: [jepsen/model/real]
edits:
  - package: internal/strategy
    declaration: Pending.Test
    before: return
    code: |
      if BUG {
          p = Pending{}
      }
