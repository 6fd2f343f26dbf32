about: loses the key records when a replica is restored from a snapshot
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: loader.load
    before: r := &l.reader
    code: |
      if kind == recordKeyRecord && BUG {
          return nil
      }
