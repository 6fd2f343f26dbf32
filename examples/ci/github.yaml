# A workflow of GitHub Actions whose tests call a development node at 127.0.0.1.
on: push
jobs:
  test:
    runs-on: ubuntu-24.04
    services:
      tkcoord:
        image: registry.example.com/tkcoord:0.1.0
        options: --entrypoint tkcoord-dev
        ports: ["7705:7705", "7700:7700"]
    steps:
      - uses: actions/checkout@v5
      - run: >-
          docker exec -i ${{ job.services.tkcoord.id }}
          tkcoord policy apply -f - --prune --yes < policies.yaml
      - run: make test
