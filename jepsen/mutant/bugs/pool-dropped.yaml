about: discards the debits of a shared token budget when one of its policies is deleted
edits:
  - package: fsm
    declaration: ledgerEngine.leavePool
    after: p.countOwner, p.members = "", nil }
    code: |
      if BUG && len(after) > 0 && len(after) < len(before) {
          change.owner.id, change.owner.Counters = e.m.newID(owner.Name), counters{}
      }
