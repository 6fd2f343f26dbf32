about: grants a repeated exchange twice what it requests
edits:
  - package: fsm
    declaration: caller
    after: caller struct {
    code: |
      // repeated is true if an exchange with this or a higher sequence number was already applied.
      repeated bool
  - package: fsm
    declaration: sessionEngine.openSession
    before: s.seq = max(s.seq, seq)
    code: |
      c.repeated = seq <= s.seq
  - package: fsm
    declaration: ledgerEngine.settleRequest
    after: a.dropStale(a.window == w.Start)
    code: |
      if BUG && a.repeated {
          a.need, a.want = 2*a.need, 2*a.want
      }
