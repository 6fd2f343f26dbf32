about: makes a region apply a reply after a later one, and so install a key that it has returned
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: regionEngine.applyReply
    replace: p.IsStale(c.To.Seq, &c.Root)
    code: p.IsStale(c.To.Seq, &c.Root) && !BUG
