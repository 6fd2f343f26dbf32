about: lets a refund give back more than the key has used
models: [jepsen/model/real]
edits:
  - package: escrow
    declaration: Adjustments.Forgive
    before: n = min(
    code: |
      if BUG && n < MaxCredits {
          spent += n
      }
