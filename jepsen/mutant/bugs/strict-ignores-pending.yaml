about: decides strict checks without the pending units
models: [jepsen/model/real]
edits:
  - package: policy/strategy
    declaration: Pending.Test
    before: return
    code: |
      if BUG {
          p = Pending{}
      }
