about: charges the credits of a lease when they are granted, so that the bucket refills while they
  can still be spent
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: rateEngine.grant
    before: p.Counters.addAllotmentChange(a.have, after)
    code: |
      if BUG {
          e.chargeSettled(p, k, after.Granted-a.have.Granted, e.m.now)
      }
  - package: fsm
    declaration: pendingKey.units
    before: 'return strategy.Pending{Leased:'
    code: |
      if BUG {
          return strategy.Pending{Reserved: int64(x.reserved)}
      }
