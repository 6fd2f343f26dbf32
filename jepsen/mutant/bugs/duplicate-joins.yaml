about: adds a node although a running member has the same name
edits:
  - package: transport/membership
    declaration: clusterView.planJoin
    replace: v.duplicateName(p); ok
    code: v.duplicateName(p); ok && !BUG
