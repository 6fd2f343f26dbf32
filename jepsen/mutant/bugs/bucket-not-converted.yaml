about: reads the state of a bucket as if the key's present limit had written it, so that a change of
  the limit changes the units in use
models: [jepsen/model/real]
edits:
  - package: policy/strategy
    declaration: State.arrival
    replace: s.b == interval
    code: (s.b == interval || BUG)
  - package: policy/strategy
    declaration: Convert
    replace: to.(pacedStrategy); ok
    code: to.(pacedStrategy); ok && !BUG
  - package: policy/strategy
    declaration: tokenBucket.tokens
    replace: s.b != b.capacity
    code: s.b != b.capacity && !BUG
