version: 2
policies:
  tokens:
    limit: 100
    period: month
    billingPeriods: true
    then: credits
    journal: true
    plans: { pro: { limit: 1000 }, team: { limit: 5000 } }
  credits: { limit: 0, period: never }
