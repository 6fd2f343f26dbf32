about: forwards a call to the leader again if the first attempt is slow
edits:
  - package: server/route
    declaration: Router.dispatchOnce
    before: return r.forwardToLeader(
    code: |
      if BUG {
          return r.forwardTwice(ctx, l.Address, c, leaderChanged)
      }
  - package: server/route
    declaration: Router.dispatchOnce
    imports: [errors, github.com/tkcoord/tkcoord/transport]
    code: |
      // forwardTwice forwards a call again if the leader does not respond quickly, even if the
      // call is not repeatable.
      func (r *Router) forwardTwice(ctx context.Context, address string, c *Call, leaderChanged <-chan struct{}) error {
          short, cancel := context.WithTimeout(ctx, 2*retryDelay)
          defer cancel()
          err := r.forwardToLeader(short, address, c, leaderChanged)
          if errors.Is(err, transport.ErrOutcomeUnknown) && ctx.Err() == nil {
              return r.forwardToLeader(ctx, address, c, leaderChanged)
          }
          return err
      }
