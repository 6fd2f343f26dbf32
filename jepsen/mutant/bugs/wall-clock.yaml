about: makes a new leader continue the cluster clock from its own wall clock
edits:
  - package: transport
    declaration: ClusterClock.BecomeLeader
    before: c.source.BecomeLeader()
    code: |
      if BUG {
          c.source.RecordApplied(c.clocks.Wall(), c.clocks.Monotonic())
      }
