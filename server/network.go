package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A Network replaces the operating system's network in tests. Addresses have the form host:port.
type Network interface {
	// Listen accepts stream connections at address.
	Listen(address string) (net.Listener, error)
	// ListenGossip returns the transport for gossip's packets and streams at address.
	ListenGossip(address string) (memberlist.Transport, error)
	// Dial opens a stream connection to address.
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// listeners holds the listeners of a node. A listener that is not configured is nil.
type listeners struct {
	grpc, http, raft, api, envoy net.Listener
	gossip                       memberlist.Transport // gossip is set only with a Config.Network.
}

// open opens the listeners that cfg asks for. The caller must call close even if open fails.
func (l *listeners) open(cfg *Config) error {
	listen := func(address string) (net.Listener, error) { return net.Listen("tcp", address) }
	if cfg.Network != nil {
		listen = cfg.Network.Listen
	}
	var err error
	l.grpc, err = listen(cfg.GRPCAddress)
	if err != nil {
		return fmt.Errorf("listen for gRPC: %w", err)
	}
	if cfg.HTTPAddress != "" {
		l.http, err = listen(cfg.HTTPAddress)
		if err != nil {
			return fmt.Errorf("listen for HTTP: %w", err)
		}
	}
	if !cfg.Node.IsStandalone {
		l.raft, err = listen(cfg.RaftAddress)
		if err != nil {
			return fmt.Errorf("listen for raft: %w", err)
		}
	}
	if cfg.API.Address != "" {
		l.api, err = listen(cfg.API.Address)
		if err != nil {
			return fmt.Errorf("listen for the HTTP API: %w", err)
		}
	}
	if cfg.Envoy.Address != "" {
		l.envoy, err = listen(cfg.Envoy.Address)
		if err != nil {
			return fmt.Errorf("listen for Envoys: %w", err)
		}
	}
	if cfg.Network != nil && !cfg.Node.IsStandalone {
		l.gossip, err = cfg.Network.ListenGossip(cfg.Node.Gossip.Bind)
		if err != nil {
			return fmt.Errorf("listen for gossip: %w", err)
		}
	}
	return nil
}

// close closes the listeners that their servers have not closed already.
func (l *listeners) close() error {
	var errs []error
	for _, listener := range []net.Listener{l.grpc, l.http, l.raft, l.api, l.envoy} {
		if listener == nil {
			continue
		}
		if err := listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if l.gossip != nil {
		errs = append(errs, l.gossip.Shutdown())
	}
	return errors.Join(errs...)
}

// useNetwork routes Raft, gossip and the link to the parent through cfg.Network.
func (cfg *Config) useNetwork(gossip memberlist.Transport) {
	network, timing := cfg.Network, cfg.Node.Gossip.Timing
	cfg.Node.RaftDial = func(address string, timeout time.Duration) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		return network.Dial(ctx, address)
	}
	cfg.Node.Gossip.Timing = func() *memberlist.Config {
		c := timing()
		c.Transport = gossip
		return c
	}
	cfg.Parent.Options = append(slices.Clip(cfg.Parent.Options), grpc.WithContextDialer(network.Dial))
}

// describeListeners returns the value of DiagnosticsResponse.listeners.
func (s *Server) describeListeners() (all []*tkcoordv1.Listener) {
	add := func(name string, l net.Listener, isEncrypted, authenticates bool) {
		if l != nil {
			all = append(all, &tkcoordv1.Listener{
				Name: name, Address: l.Addr().String(), Encrypted: isEncrypted, Authenticates: authenticates,
			})
		}
	}
	cfg := &s.cfg
	requiresTLS := cfg.GRPCTLS != nil && !cfg.AcceptsPlaintext
	isEncrypted := requiresTLS || cfg.IsBehindProxy
	authenticates := cfg.GRPCTLS != nil || cfg.Callers != nil
	add("grpc", s.listeners.grpc, isEncrypted, authenticates)
	add("api", s.listeners.api, isEncrypted, authenticates)
	add("envoy", s.listeners.envoy, isEncrypted && !cfg.Envoy.Insecure, authenticates && !cfg.Envoy.Insecure)
	add("http", s.listeners.http, false, cfg.metricsCallers() != nil)
	add("raft", s.listeners.raft, cfg.Node.TLS != nil, cfg.Node.TLS != nil || cfg.Node.Secrets != nil)
	if !cfg.Node.IsStandalone {
		hasKey := len(s.node.GossipKeyFingerprints()) > 0
		all = append(all, &tkcoordv1.Listener{Name: "gossip", Address: cfg.Node.Gossip.Bind, Encrypted: hasKey, Authenticates: hasKey})
	}
	return all
}

// advertisedAddress returns the address of l with its host replaced by host, unless host is empty.
// It returns "" if l is nil.
func advertisedAddress(l net.Listener, host string) string {
	if l == nil {
		return ""
	}
	ip, port, _ := net.SplitHostPort(l.Addr().String()) // A listener's address always has a port.
	return net.JoinHostPort(cmp.Or(host, ip), port)
}
