# The policies of `tkcoord dev --demo`. The first two must have the same period.
version: 2
policies:
  demo-budget: { limit: 2000, period: 5s, leasing: {}, failOpen: false }
  demo-fair-share:
    limit: 2000
    period: 5s
    fairShare: true
    failOpen: false
    patterns:
      gold: { weight: 5 }
      silver: { weight: 2 }
      bronze: { weight: 1 }
  demo-concurrency: { concurrency: { limit: 48 } }
