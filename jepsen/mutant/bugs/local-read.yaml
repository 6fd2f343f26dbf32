about: lets any node serve a Peek from its own replica, without a read barrier
edits:
  - package: server/route
    declaration: Router.dispatchOnce
    before: l, ok := r.node.Leader()
    code: |
      if BUG && isPeek(c) {
          return c.Request.read(r)
      }
  - package: server/route
    declaration: Router.dispatchOnce
    imports: [github.com/tkcoord/tkcoord/fsm, github.com/tkcoord/tkcoord/policy]
    code: |
      // isPeek reports whether c is a charge that only tests a cost of 1.
      func isPeek(c *Call) bool {
          charge, ok := c.Request.Value().(*fsm.Charge)
          return ok && charge.Operation == policy.Peek
      }
