about: forgets the usage of a holder that leaves a ledger
models: [jepsen/model/real]
edits:
  - package: escrow
    declaration: Ledger.Remove
    after: s.outlook.expected -= a.expected
    code: |
      if BUG {
          l.outstanding, l.used = l.outstanding-a.Used, l.used-a.Used
      }
