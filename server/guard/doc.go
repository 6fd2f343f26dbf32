// Package guard decides who may call a node, and whether the node has room for the call. Every front end passes its
// connections and its calls through the node's one [Guard] before it does any other work.
//
// A connection is secured once, and counts against its caller once that caller is known. A call then takes three steps,
// each as early as it can:
//
//  1. When its headers have arrived, the caller is identified, and its role must allow the method.
//  2. When its request has arrived, the call waits for its turn in the admission.Gate.
//  3. When the request has been decoded, the caller must be allowed to use the policies that it names.
//
// The call's context then carries an incoming.Call, from which all later steps learn the caller.
//
// # Reading order
//
//  1. guard.go has the configuration, and arrival.go what a client presents with a call.
//  2. identify.go, authorize.go and secret.go have the rules. The roles of each method are in package methods.
//  3. grpc.go and stream.go apply them to a gRPC server, and http.go and http_conn.go to a server that reads its
//     own connections. Both admit their calls with admit.go.
//  4. forwarded.go has the rules for the calls that followers and regions forward.
//  5. handshake.go, connection.go, preauth.go, account.go and revoked.go manage connections, and pools.go has the bounds.
//     incomplete.go, preauth_http2.go, idle_http2.go, goaway.go and frames.go follow the frames of HTTP/2, because gRPC
//     does not expose what they need. unsent.go bounds the responses that clients do not take, and
//     stream_bounds.go the messages of streams.
//
// This package is not a stable API.
package guard
