---
version: 2
policies: {}
...
