version: 2
policies:
  paced: {limit: 0, period: never, windows: {second: {limit: 5, period: 1s}}}
  tried: {limit: 0, period: never, shadow: true}
  a: {limit: 5, period: day, then: b}
  b: {limit: 5, period: day, then: paced}
  c: {limit: 5, period: day, then: tried}
  valid: {limit: 5, period: day, then: tried, shadow: true}
  elsewhere: {limit: 5, period: day, then: in-the-cluster}
