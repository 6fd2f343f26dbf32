about: makes the log store skip the checksums of entries
edits:
  - package: transport/store
    declaration: checksummedLog.GetLog
    replace: '!ok || l.Index != index || sum != entryChecksum(&l)'
    code: (!ok || l.Index != index || sum != entryChecksum(&l)) && !BUG
