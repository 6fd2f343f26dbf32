about: acknowledges a heartbeat without renewing its slots
edits:
  - package: fsm
    declaration: concurrencyEngine.runHeartbeat
    replace: s.expiresAt != e.m.now+SlotTTL
    code: '!BUG && s.expiresAt != e.m.now+SlotTTL'
