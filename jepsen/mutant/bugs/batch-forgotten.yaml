about: ignores the stored responses of an edge's batches, so that a retried item counts again
edits:
  - package: fsm
    declaration: sequenceEngine.runSequenced
    replace: b.find(v.position); ok
    code: b.find(v.position); ok && !BUG
