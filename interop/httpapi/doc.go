// Package httpapi tests the HTTP API of real clusters with programs that others wrote: nginx, Caddy and
// Traefik with the configurations in docs/operators/proxies.md, the programs in examples, and schemathesis. The proxies
// and the client packages also run against edge processes. The tests install those programs, so they run only with -long.
package httpapi
