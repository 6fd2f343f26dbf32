version: 2
limiters:
  a: *nowhere
