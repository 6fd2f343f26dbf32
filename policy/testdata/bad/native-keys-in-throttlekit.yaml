version: 1
limiters:
  api:
    strategy: fixedWindow
    limit: 5
    period: 1m
    maxKeys: 10
    plans: { pro: { limit: 50 } }
    windows:
      second: { limit: 1, period: 1s }
    twoTier: { batch: 5, sizing: eoq }
  slots:
    concurrency: { limit: 2, perKey: true }
domains: {}
