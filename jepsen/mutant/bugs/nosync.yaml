about: makes the default log store acknowledge entries before they are synced to disk, and ignore
  the watermark that would reveal their loss
edits:
  # A log that is never synced would be lost as a whole, and leave no cluster to judge.
  - package: transport/store
    declaration: segmentFile.Sync
    before: return syncData(f.File)
    code: |
      if BUG && f.syncs.count.Load()%100 != 0 {
          return nil
      }
  - package: transport/store
    declaration: openWatermarkedValues
    before: if copied.writes > mark.writes
    code: |
      if BUG {
          mark.index, copied = 0, watermark{}
      }
  - package: transport/store
    declaration: segmentList.verifyFiles
    after: id >= state.NextSegmentID
    code: '&& !BUG'
  # A node would notice an unsynced segment that is full, and not start.
  - package: cmd/tkcoord/internal/cli
    declaration: injectFaults
    replace: c.SegmentSize = cmp.Or(o.segmentSize, c.SegmentSize)
    code: |
      if !BUG {
          c.SegmentSize = cmp.Or(o.segmentSize, c.SegmentSize)
      }
