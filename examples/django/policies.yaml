version: 2
policies:
  reports:
    limit: 3
    period: month
    plans:
      free: {}
      pro: { limit: 1000 }
  logins:
    strategy: gcra
    limit: 5
    period: 1h
    applicationRefunds: true # The service may reset a key.
  exports:
    concurrency: { limit: 1, perKey: true }
    plansFrom: reports # Each customer has the plan that is stored under reports.
    plans:
      free: {}
      pro: { limit: 5 }
