about: loses the sessions when a replica is restored from a snapshot
edits:
  - package: fsm
    declaration: loader.load
    before: r := &l.reader
    code: |
      if kind == recordSession && BUG {
          return nil
      }
