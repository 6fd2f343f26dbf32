about: releases the permits of a reservation that an operator cancels, instead of revoking them
edits:
  - package: fsm
    declaration: reservationEngine.revokePermits
    before: for ticket :=
    code: |
      if BUG {
          e.releasePermits(id, owner)
      }
