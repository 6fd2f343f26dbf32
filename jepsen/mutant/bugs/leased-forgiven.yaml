about: lets a reset or a refund of a token budget forgive tokens that holders can still return
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: ledgerEngine.adjust
    after: adjustments, spent = b.adjustments(), b.spent()-reserved
    code: |
      if BUG {
          spent += b.Unspent()
      }
