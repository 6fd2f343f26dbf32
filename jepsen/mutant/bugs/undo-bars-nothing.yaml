about: stores nothing for an undo that has overtaken its request, so that the late attempt is charged
models: [jepsen/bubble]
edits:
  - package: fsm
    declaration: idempotencyEngine.undoReply
    before: if res.Undone == 0
    code: |
      if BUG && res.Undone == UndoNotFound {
          return res, nil
      }
