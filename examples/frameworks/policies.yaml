version: 2
policies:
  reports: { limit: 3, period: month }
  site: { limit: 1000, period: day }
  exports:
    concurrency: { limit: 1, perKey: true }
