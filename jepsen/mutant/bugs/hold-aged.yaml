about: starts the recovery hold at the time of the backup, so that it does not cover leases granted
  later
edits:
  - package: fsm
    declaration: Machine.applyRecover
    before: m.history.addVersion(
    code: |
      if BUG {
          m.recovery.At, m.recovery.Began = before, before
      }
