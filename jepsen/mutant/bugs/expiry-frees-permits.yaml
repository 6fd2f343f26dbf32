about: releases the permits of a reservation when it expires, although its holder still renews them
edits:
  - package: fsm
    declaration: reservationEngine.expire
    before: e.retain(
    code: |
      if BUG {
          e.releasePermits(e.idOf(number, r.nonce), r.owner)
      }
