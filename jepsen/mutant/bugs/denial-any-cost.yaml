about: makes an edge repeat a denial for requests with a lower cost too
models: [jepsen/sim]
edits:
  - package: edge
    declaration: Key.findDenial
    replace: n < c.cost
    code: n < c.cost && !BUG
