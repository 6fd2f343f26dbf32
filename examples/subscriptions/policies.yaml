version: 2
policies:
  tokens:
    limit: 100
    period: month
    billingPeriods: true
    then: balance
    journal: true
    plans: { pro: { limit: 1000 }, team: { limit: 5000 } }
  balance: { limit: 0, period: never }
  exports:
    limit: 1
    period: month
    billingPeriods: true
    plansFrom: tokens
    plans: { pro: { limit: 20 }, team: { limit: 500 } }
