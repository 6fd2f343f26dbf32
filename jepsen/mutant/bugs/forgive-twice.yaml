about: lets a repeated reset or refund give back the same usage again
models: [jepsen/model/real]
edits:
  - package: escrow
    declaration: Adjustments.Forgive
    before: n = min(
    code: |
      if BUG {
          spent += a.Forgiven
      }
