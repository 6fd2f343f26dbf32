about: grants leases while credits are being recalled
models: [jepsen/model/real]
edits:
  - package: escrow
    declaration: Ledger.Target
    replace: l.Recalling(now) == RecallReturns || owesCredits
    code: (l.Recalling(now) == RecallReturns || owesCredits) && !BUG
