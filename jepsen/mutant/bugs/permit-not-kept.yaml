about: acknowledges a renewal of permits without renewing them
edits:
  - package: fsm
    declaration: concurrencyEngine.renewPermits
    replace: e.extendTicket(c.Ticket, t, end)
    code: |
      if !BUG {
          e.extendTicket(c.Ticket, t, end)
      }
