about: does not charge a reservation that nobody has settled
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: reservationEngine.expire
    replace: e.settleInJournal(JournalExpire, number, r, r.estimates, r.deadline)
    code: |
      costs := r.estimates
      if BUG {
          costs = make([]int64, len(costs))
      }
      e.settleInJournal(JournalExpire, number, r, costs, r.deadline)
