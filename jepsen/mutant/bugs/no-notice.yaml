about: lets a request wait for a recall of which the holders get no notice
models: [jepsen/model/real, jepsen/sim]
edits:
  - package: fsm
    declaration: Machine.notifier
    before: notice := Recall{
    code: |
      if BUG {
          return
      }
