about: gives the difference back to the window in which the reservation is settled
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: reservationEngine.hasCount
    before: return
    code: |
      if BUG && p.isLive() && e.countOf(p, []byte(cl.count.key), e.m.now).window != 0 {
          return true
      }
