version: v2
modules:
  - path: api/proto
lint:
  use: [STANDARD]
  except: [SERVICE_SUFFIX] # services are named after their purpose, without a suffix
  ignore_only: # Relay.Run and Region.Forward share their messages, because they are one kind of stream
    RPC_REQUEST_RESPONSE_UNIQUE: [api/proto/tkcoord/v1/region.proto, api/proto/tkcoord/v1/relay.proto]
    RPC_REQUEST_STANDARD_NAME: [api/proto/tkcoord/v1/relay.proto]
    RPC_RESPONSE_STANDARD_NAME: [api/proto/tkcoord/v1/relay.proto]
breaking:
  use: [WIRE_JSON]
