# What the contract's subset of YAML has, and where it is not YAML.
limiters:      # a comment
	tab:
			strategy: gcra   
			limit: 5 # another
			period: 1m
	"quoted": { strategy: 'gcra', limit: 1e2, period: "\u0031m", }
	url: {strategy:gcra,limit:5,period:1m,prefix:http://x}
	hash#tag:
	  strategy: "gcra" # "
	  limit: 5
	  period: ' 1m '
	  prefix: "a \" # b"
	octal: { strategy: gcra, limit: 010, period: 1m }
	bare: { strategy: gcra, limit: 5, period: 1m, prefix: it's }
	anchor: { strategy: gcra, limit: 5, period: 1m, prefix: *a }
	@odd key: { strategy: gcra, limit: 5, period: 1m }
