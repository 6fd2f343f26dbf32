about: makes a region take its clock sample when the parent's response arrives instead of when the
  request is sent
edits:
  - package: federation
    declaration: Leader.HandleReply
    before: l.recallOvertakenGrants(
    code: |
      if BUG {
          reply.SentAt = l.log.Now()
      }
