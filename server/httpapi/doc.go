// Package httpapi serves the HTTP API of a node, which docs/reference/http.md describes, and the forward
// authentication of docs/operators/proxies.md. Its listener also serves the pages of package console.
//
// The package only translates. It converts JSON to the messages of the gRPC services, and passes
// them to the handlers of package rpc through an [guard.HTTPRequest]. TLS, roles, bounds, admission
// control, metrics and traces are therefore those of gRPC. The library huma validates each request
// against the Go type of its body, and generates the OpenAPI document from the same types.
//
// A request takes this path:
//
//	Server.ServeHTTP     routes the request
//	Server.guard         refuses browsers, authorizes the caller, and then reads the body
//	huma                 validates and decodes the body and the parameters
//	Server.check         or another operation; it calls the gRPC handler with call
//
// # Reading order
//
//  1. server.go has the listener and the routing, and operation.go declares operations.
//  2. guard.go and browser.go decide which requests reach an operation, and json.go decodes them.
//  3. problem.go converts errors, headers.go has the RateLimit headers, and document.go the OpenAPI document.
//  4. check.go, reservations.go, permits.go, keys.go, policies.go, status.go, health.go and auth.go
//     have the operations.
//
// This package is not a stable API.
package httpapi
