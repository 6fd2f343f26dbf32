// Package api is the contract between tkcoord's nodes and their clients. It has no code of its own.
//
// The directory proto holds the protobuf sources, which document every service and field. These
// packages are generated from them:
//
//   - throttlekitv1 has the RateLimiter, Fleet and Monitor services of the ThrottleKit contract.
//   - tkcoordv1 has tkcoord's own services, for edges, regions, administrators and other nodes.
//   - envoyv1 has the parts of Envoy's rate limit service that a node implements.
//
// Package reason lists the error reasons and the metadata keys that the services use. The services
// are implemented in server/rpc and server/service.
package api
