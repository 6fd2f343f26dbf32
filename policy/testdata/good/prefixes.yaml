# No two policies share a prefix: none of them has an effect.
defaults: { prefix: tk }
limiters:
  a: { strategy: fixedWindow, limit: 1, period: 1s }
  b: { strategy: fixedWindow, limit: 1, period: 1s, prefix: other }
  c: { strategy: fixedWindow, limit: 1, period: 1s, prefix: "" }
