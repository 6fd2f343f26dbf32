# One durable node. docs/operators/deploy.md says how to start it.
services:
  tkcoord:
    image: ${TKCOORD_IMAGE:?set TKCOORD_IMAGE to the name of the image}
    restart: always
    stop_grace_period: 30s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment:
      TKCOORD_POLICIES: /policies
      # These come from the shell or from .env. The node generates a token that is not set.
      TKCOORD_APP_TOKEN: ${TKCOORD_APP_TOKEN:-}
      TKCOORD_EDGE_TOKEN: ${TKCOORD_EDGE_TOKEN:-}
      TKCOORD_BILLING_TOKEN: ${TKCOORD_BILLING_TOKEN:-}
      TKCOORD_OPERATOR_TOKEN: ${TKCOORD_OPERATOR_TOKEN:-}
    ports:
      - 127.0.0.1:7705:7705 # the HTTP API and the web console
      - 127.0.0.1:7700:7700 # gRPC, for edges, the Go SDK and the command line
    volumes:
      - data:/var/lib/tkcoord
      - ./policies:/policies:ro

volumes:
  data:
