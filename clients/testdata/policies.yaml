# The policies of both packages' tests. No limit recovers during a test, except for the rates of
# fast, paced and partner.
version: 2
policies:
  api: { strategy: gcra, limit: 3, period: 2400h, plans: { pro: { limit: 6 } } }
  login: { strategy: gcra, limit: 5, period: 2400h, applicationRefunds: true }
  trial: { strategy: gcra, limit: 1, period: 2400h, shadow: true }
  tokens: { limit: 1000, period: 87600h }
  included: { limit: 10, period: never, then: credits }
  subscribed: { limit: 10, period: month, billingPeriods: true }
  credits: { limit: 0, period: never }
  quota: { limit: 5, period: 87600h }
  tried:
    limit: 5
    period: 87600h
    windows: { trial: { strategy: gcra, limit: 1, period: 2400h, shadow: true } }
  windows:
    limit: 100
    period: 87600h
    windows: { short_term: { strategy: gcra, limit: 1, period: 2400h } }
  fast: { strategy: gcra, limit: 10, period: 1s, burst: 1 }
  paced: { strategy: leakyBucket, limit: 10, period: 1s, maxDelay: 5s }
  partner:
    strategy: leakyBucket
    limit: 10
    period: 1s
    maxDelay: 5s
    windows: { quota: { limit: 100, period: 87600h } }
  exports: { concurrency: { limit: 1, perKey: true } }
  calls: { concurrency: { limit: 3, perKey: true } }
  trial_calls: { concurrency: { limit: 1, perKey: true }, shadow: true }
  exact: { limit: 1000000, period: 87600h, leasing: never }
