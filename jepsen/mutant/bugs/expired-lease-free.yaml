about: does not charge the unspent credits of an expired lease
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: rateEngine.expireLeasesOf
    replace: e.assume(p, k, e.chargeSettled(p, k, unspent, t.expiresAt), t.expiresAt)
    code: |
      if !BUG {
          e.assume(p, k, e.chargeSettled(p, k, unspent, t.expiresAt), t.expiresAt)
      }
