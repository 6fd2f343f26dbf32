about: makes an edge repeat a denial until its retry time, and not for at most a second
models: [jepsen/sim]
edits:
  - package: edge
    declaration: Key.findDenial
    replace: 'case isValid:'
    code: 'case isValid, BUG:'
