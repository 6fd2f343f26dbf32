package rpc

import "google.golang.org/grpc"

// Most tests of this package are external, because they run whole nodes and package server imports it.

// NewHandlers returns the handlers of RateLimiter and Fleet that a server with cfg would have.
func NewHandlers(cfg Config) (*RateLimiter, *Fleet) {
	s := NewServer(cfg)
	s.grpc.Stop()
	return &RateLimiter{backend: s.backend}, &Fleet{backend: s.backend}
}

// ListServices returns the services that a server with cfg registers.
func ListServices(cfg Config) map[string]grpc.ServiceInfo {
	s := NewServer(cfg)
	defer s.grpc.Stop()
	return s.grpc.GetServiceInfo()
}
