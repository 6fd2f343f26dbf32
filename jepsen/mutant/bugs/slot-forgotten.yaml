about: loses the slots when a replica is restored from a snapshot
edits:
  - package: fsm
    declaration: readSnapshot
    before: return l.m, nil
    code: |
      if BUG {
          l.m.concurrency.forgetSlots()
      }
  - package: fsm
    declaration: concurrencyEngine.expireSlots
    code: |
      // forgetSlots makes all slots expire with the next entry.
      func (e *concurrencyEngine) forgetSlots() {
          cow.EditAll(e.slots, func(s *heldSlot) { s.expiresAt = 0 })
          e.slotExpiries.rebuild(e.slotDeadlines)
      }
