about: computes the shares of a concurrency limit without regard to slots and permits
edits:
  - package: fsm
    declaration: concurrencyEngine.editSharedLimit
    before: e.updateSharedLimit(
    code: |
      if BUG {
          slots = 0
      }
