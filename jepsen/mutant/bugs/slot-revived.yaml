about: lets a heartbeat revive a slot that has already ended
edits:
  - package: fsm
    declaration: concurrencyEngine.findSlot
    replace: s.expiresAt <= e.m.now
    code: s.expiresAt <= e.m.now && !BUG
  - package: fsm
    declaration: concurrencyEngine.expireSlots
    before: e.releaseSlot(
    code: |
      if BUG {
          e.limitOf(s).inflight--
          e.slotExpiries.remove(fence)
          continue
      }
