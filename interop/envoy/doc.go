// Package envoy tests tkcoord against Envoy, its protocol definitions, and envoyproxy/ratelimit. It is a module
// outside the workspace, so that nothing else depends on these. See ../README.md.
package envoy
