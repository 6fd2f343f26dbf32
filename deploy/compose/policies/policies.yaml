version: 2
policies:
  reports: { limit: 2, period: month }
