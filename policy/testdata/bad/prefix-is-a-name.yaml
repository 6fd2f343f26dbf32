limiters:
  a: { strategy: fixedWindow, limit: 1, period: 1s, prefix: b }
  b: { strategy: fixedWindow, limit: 1, period: 1s }
