version: 2
limiters:
  a:
   strategy: quota
  - limit
