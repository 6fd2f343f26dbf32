%YAML 1.1
--- # what the contract's subset of YAML lacks
version: 2
policies:
    nested: {strategy: fixedWindow,
             limit: 3, period:
               30s}
    ? complex
    : strategy: "fixed\
        Window"
      limit: 4
      period: |-
        2m
