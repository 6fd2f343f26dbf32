about: reads the stamp of a log entry before its batch is finished
edits:
  - package: transport
    declaration: Proposer.lead
    before: calls, ok := p.nextBatch(ctx)
    code: |
      stamp := p.stamp
      if BUG {
          early := p.stamp()
          stamp = func() clock.Millis { return early }
      }
  - package: transport
    declaration: Proposer.lead
    replace: p.stamp()
    code: stamp()
