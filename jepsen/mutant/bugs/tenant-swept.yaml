about: deletes a tenant when its window ends, although the tenant is still expected to return
edits:
  - package: fsm
    declaration: fairEngine.updateExpiry
    before: cow.NoteExpiry(
    code: |
      if BUG {
          a.expiresAt = p.windowStart(a.Window + 1)
      }
