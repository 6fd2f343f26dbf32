about: responds to an exchange before its log entry is committed
models: [jepsen/bubble]
edits:
  - package: transport
    declaration: Proposer
    after: Proposer struct {
    code: |
      predictOutcome func(entry []byte) (fsm.Outcome, error)
  - package: transport
    declaration: OpenNode
    before: n.proposer.clusterVersion =
    code: |
      n.proposer.predictOutcome = n.predictOutcome
  - package: transport
    declaration: Proposer.lead
    before: submitted := submission{
    code: |
      if BUG {
          calls = p.ackEarly(entry, calls)
      }
  - package: transport
    declaration: Proposer.lead
    imports: [bytes]
    code: |
      // predictOutcome returns the outcome that entry would have if it were committed next.
      func (n *Node) predictOutcome(entry []byte) (fsm.Outcome, error) {
          var state bytes.Buffer
          if _, err := n.replica.Freeze().WriteTo(&state); err != nil {
              return fsm.Outcome{}, err
          }
          m, err := fsm.Restore(&state)
          if err != nil {
              return fsm.Outcome{}, err
          }
          return m.Apply(n.raft.LastIndex()+1, entry, true)
      }

      // ackEarly completes calls with their predicted results before their entry is proposed.
      // It returns substitute calls, for which no caller waits.
      func (p *Proposer) ackEarly(entry []byte, calls []*call) []*call {
          out, err := p.predictOutcome(entry)
          if err != nil {
              return calls
          }
          nobody := &proposal{calls: make([]call, len(calls)), done: make(chan struct{})}
          detached := make([]*call, len(calls))
          for i, c := range calls {
              c.complete(Reply{Applied: Applied{Result: out.Results[i], Index: out.Index, Now: out.Now}})
              detached[i] = &nobody.calls[i]
              detached[i].proposal = nobody
          }
          return detached
      }
