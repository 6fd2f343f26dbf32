about: counts the credits that an edge returns to a tenant's fair share twice
edits:
  - package: fsm
    declaration: fairEngine.grant
    replace: t.allocator.Adjust(&t.Account, b.Outstanding()-before)
    code: |
      moved := b.Outstanding() - before
      if BUG {
          moved = max(moved-max(0, a.returned-a.have.Returned), -t.Credits)
      }
      t.allocator.Adjust(&t.Account, moved)
