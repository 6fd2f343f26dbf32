about: writes off the credits of a holder as soon as its session has ended, although its lease still
  lasts
models: [jepsen/model/real]
edits:
  - package: escrow
    declaration: Ledger.NextWriteOff
    after: next = min(next, a.leaseEnd.get())
    code: |
      if BUG {
          next = 0
      }
  - package: escrow
    declaration: Ledger.WriteOff
    replace: a.leaseEnd.get() <= now
    code: a.leaseEnd.get() <= now || BUG
