about: makes the SDK send no undo for a request that has ended in an error
models: [jepsen/bubble]
edits:
  - package: edge
    declaration: undoer.keepOrUndo
    replace: "r == nil || isServed"
    code: "r == nil || isServed || BUG"
