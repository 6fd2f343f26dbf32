// Package rpc is the front end for gRPC. It has the node's gRPC server, and the handlers of the methods that only gRPC offers.
// The other services of the server are those of package service. Package guard authorizes and admits every call before its
// handler runs.
//
// The handler of a method that charges or tests a cost converts its request to a decide.Request:
//
//	guard.GRPCServer           authorizes the method, admits the call and decodes its request
//	RateLimiter.Check          or another handler; converts the request
//	Guard.AuthorizeCharge      authorizes its policies, and adds the caller
//	Services.Decide            passes it to package decide, which passes it to package route
//
// The SDK sends its strict checks in batches on a Decide stream. Edge.serveItems turns
// each item into a decide.Request. The items of a batch make their first attempt together, and an
// item that needs more than that goes on like a unary call.
//
// # Reading order
//
//  1. server.go has the configuration and registers the services.
//  2. check.go, charges.go, decide.go and decide_batch.go serve charges.
//  3. relay.go serves the calls that followers forward, and region_forward.go those that regions forward.
//
// Each other file implements one service or a few related methods.
//
// This package is not a stable API.
package rpc
