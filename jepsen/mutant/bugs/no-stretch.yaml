about: lets a clock step end windows that have outstanding credits
edits:
  - package: fsm
    declaration: budgetTable
    replace: b.HasLeased() || b.debtHasFleetLeases
    code: (b.HasLeased() || b.debtHasFleetLeases) && !BUG
