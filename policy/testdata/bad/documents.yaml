version: 2
policies: {}
---
policies: {}
