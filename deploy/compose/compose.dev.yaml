# A node for development and tests, which needs no token and keeps nothing.
services:
  tkcoord:
    image: ${TKCOORD_IMAGE:?set TKCOORD_IMAGE to the name of the image}
    command: [dev, --policies=/policies]
    ports: ["127.0.0.1:7705:7705", "127.0.0.1:7700:7700"]
    volumes: ["./policies:/policies:ro"]
