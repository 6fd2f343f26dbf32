about: lets a node that has lost its log rejoin under its old Raft identity
edits:
  - package: transport
    declaration: openIdentity
    before: 'case inStore.server == "":'
    code: |
      case inStore.server == "" && BUG:
          return inFile, inFile.save(dir, stable)
