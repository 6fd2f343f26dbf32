version: 2
limiters:
  a:
    strategy: quota
    limit: {5
  b: {}

