# The policies of the tests that move the clock of a test node.
version: 2
policies:
  reports: { limit: 2, period: month, billingPeriods: true, plans: { pro: { limit: 5 } } }
  exports:
    limit: 1
    period: month
    billingPeriods: true
    plansFrom: reports
    plans: { pro: { limit: 3 } }
  logins: { strategy: gcra, limit: 1, period: 1h, blockFor: 36h }
  leased: { limit: 1000000, period: 1h, leasing: { batch: 1000 } }
