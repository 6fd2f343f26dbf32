about: loses the key records in a recovery
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: keyRecordTable
    replace: 'survivesRecovery: true'
    code: 'survivesRecovery: !BUG'
