version: 2
policies:
  credits: {limit: 0, period: never}
  rate: {strategy: gcra, limit: 5, period: 1s, then: credits}
  duration: {limit: 5, period: 1h, then: credits}
  slots: {limit: 5, period: day, concurrency: {limit: 2}, then: credits}
  itself: {limit: 5, period: never, then: itself}
  chain: {limit: 0, period: never, then: credits}
  shared: {limit: 5, period: day, counter: other, then: credits}
  window: {limit: 5, period: day, windows: {month: {limit: 9, period: month, then: credits}}}
