about: keeps the stored response of a request after its undo, so that a repeat of the undo gives the units back again
models: [jepsen/bubble]
edits:
  - package: fsm
    declaration: idempotencyEngine.undoReply
    replace: if res.Undone == 0
    code: if res.Undone == 0 || BUG && res.Undone == UndoGivenBack
