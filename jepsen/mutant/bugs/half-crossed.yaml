about: lets a crossing debit cross the half of a delegated key
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: half.test
    before: h.advance(p, now)
    code: |
      if BUG {
          need = 2 * x.need
      }
