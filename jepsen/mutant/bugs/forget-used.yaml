about: resets a budget that is fully granted, so that it is granted again
edits:
  - package: escrow
    declaration: Ledger.Grant
    before: a := l.findOrAdd(h)
    code: |
      if BUG && l.Left() == 0 {
          *l = Open(l.window, l.capacity)
      }
