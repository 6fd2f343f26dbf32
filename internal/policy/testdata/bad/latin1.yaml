limiters:
  café: {}
