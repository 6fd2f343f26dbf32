about: starts the cluster clock from the wall clock of the bootstrap's initiator alone
edits:
  - package: transport
    declaration: initiator.medianWallClock
    before: return
    code: |
      if BUG {
          return r.n.cfg.Clocks.Wall()
      }
