version: 2
policies:
  # A budget: all sites together call a partner's API at most 20,000 times a day.
  partner: { limit: 20000, period: day, leasing: {} }
  # A fair share: when the tenants want more than 800 searches in 3 s, they get them by weight.
  searches:
    limit: 800
    period: 3s
    fairShare: true
    patterns:
      acme:    { weight: 5 }
      globex:  { weight: 2 }
      initech: { weight: 1 }
  # A concurrency limit: at most 24 exports read the database at once.
  database: { concurrency: { limit: 24 } }
