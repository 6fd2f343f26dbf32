version: 2
defaults: { prefix: tk }
limiters:
  api: { strategy: fixedWindow, limit: 5, period: 1m }
