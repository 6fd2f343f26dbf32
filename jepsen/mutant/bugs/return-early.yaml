about: makes an edge report credits as returned while it can still spend them
edits:
  - package: edge
    declaration: Edge.applyLeaseResponse
    after: l := e.updateLease(k, res, wire, sent, now)
    code: |
      if BUG && k.acked.Window == l.Window().Start {
          l.Return(k.acked.Returned - l.Holding().Returned)
      }
  - package: escrow
    declaration: Holding.Request
    before: q := LeaseRequest{
    code: |
      if BUG {
          h.Returned += h.Unspent() / 2
      }
