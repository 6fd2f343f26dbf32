version: 2
policies:
  rate: {strategy: gcra, limit: 10, period: 1s, journal: true}
  shares: {limit: 10, period: 1h, fairShare: true, journal: true}
  slots: {concurrency: {limit: 4}, journal: true}
  quota: {limit: 10, period: month, journal: true, fallback: {strategy: gcra, limit: 1, period: 1s}}
  balance: {limit: 0, period: never, fallback: {strategy: gcra, limit: 1, period: 1s}}
