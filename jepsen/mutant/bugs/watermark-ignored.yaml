about: makes the log store accept a log that ends below its watermark
edits:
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
