// Package httpapi serves the HTTP API of a node, which docs/reference/http.md describes, and the forward
// authentication of docs/operators/proxies.md. Its listener also serves the pages of package console.
//
// The package only translates. It converts JSON to charges and protobuf requests, and passes
// them through a [guard.HTTPRequest] to package service. TLS, roles, bounds, admission control,
// metrics and traces are therefore those of every front end. The library huma derives a schema from
// the Go type of each input, validates values against it, and generates the OpenAPI document. It
// serves no request itself.
//
// A request takes this path:
//
//	Server.ServeHTTP     routes the request
//	Server.guard         refuses browsers, authorizes the caller, and then reads the body
//	operation.handle     validates and decodes the parameters and the body
//	Server.check         or another operation; it converts the request, and calls package service
//
// # Reading order
//
//  1. server.go has the listener and the routing, and operation.go declares operations.
//  2. guard.go and browser.go decide which requests reach an operation. params.go decodes their
//     parameters, and json.go and bind.go their bodies, for which scan.go has a shortcut.
//  3. problem.go converts errors, headers.go has the RateLimit headers, and document.go the OpenAPI document.
//  4. check.go, checks.go, reservations.go, permits.go, keys.go, policies.go, status.go, health.go and
//     auth.go have the operations.
//
// This package is not a stable API.
package httpapi
