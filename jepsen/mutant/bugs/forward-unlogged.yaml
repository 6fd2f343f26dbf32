about: makes a region forget that it has left a request to the root, so that it charges a retry
  again
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: charging.leaveToRoot
    before: '*res = Result{ResultDetails: ResultDetails{ForwardToRoot: true}}'
    code: |
      if BUG {
          return c.forwardError()
      }
