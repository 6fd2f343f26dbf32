package server

import (
	"time"

	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/journal"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// Config describes one node. Start from DefaultConfig.
type Config struct {
	// Node configures Raft, gossip, storage and the clocks. Node.Log is used by all components.
	// Open sets the Raft listener, the advertised addresses and the hooks for metrics and traces.
	Node transport.NodeConfig

	// GRPCAddress, RaftAddress and HTTPAddress are the host:port addresses to listen on. Port 0
	// picks a free port. If HTTPAddress is empty, the node does not serve HTTP. A node with
	// Node.IsStandalone ignores RaftAddress.
	GRPCAddress, RaftAddress, HTTPAddress string
	// AdvertiseHost is the host name or IP address at which others reach those three listeners.
	// If it is empty, the node advertises the IP address of each listener.
	AdvertiseHost string
	// Network replaces the operating system's network for all traffic except OTLP. It may be nil.
	Network Network

	// GRPCTLS secures the gRPC listener and the gRPC connections to other nodes. If it is nil, they
	// use plaintext. Node.TLS secures the Raft connections.
	GRPCTLS *pki.TLS
	// AcceptsPlaintext makes the listeners that GRPCTLS secures also serve clients that use no TLS and present a token.
	AcceptsPlaintext bool
	// IsBehindProxy is true if a proxy encrypts the traffic of clients, so that the node needs no GRPCTLS. It affects only diagnostics.
	IsBehindProxy bool
	// Callers assigns roles to tokens, and to certificates that name no role. Without Callers and
	// GRPCTLS, every caller may do everything.
	Callers *access.Callers
	// Lenient makes the node count the requests that a caller's role forbids, instead of refusing
	// them. Methods that are reserved for nodes and regions stay protected.
	Lenient bool
	// FleetSecrets and MonitorSecrets return the shared secrets that the Fleet and Monitor services
	// accept. They may be nil.
	FleetSecrets, MonitorSecrets func() []string
	// TrustsRemoteCallers makes those services, while they have no secrets, accept callers on other
	// machines like those on this one. It is for nodes that are open by intent, and may run in a container.
	TrustsRemoteCallers bool

	// Files lists the reloaded files that no other field stands for, so that the node can report an invalid one.
	Files []service.ReloadedFile

	// PolicyFile is the only source of the policies of a standalone node. It may be nil.
	PolicyFile *service.PolicyFile

	// Journal says where the node writes its journal, if anywhere.
	Journal journal.Config
	// Backups says where the node keeps continuous backups, if anywhere.
	Backups backup.Config

	// Fail says how checks are answered while the cluster cannot decide them.
	Fail service.FailMode
	// Limits bounds what clients can keep open at this node.
	Limits guard.Limits
	// MaxQueueDelay is how long the calls of one caller may wait for admission before the node sheds
	// that caller's excess. Zero selects the default.
	MaxQueueDelay time.Duration
	// ShutdownDelay is how long the node keeps serving, although it is not ready, before it shuts down.
	ShutdownDelay time.Duration
	// Monitor enables the Monitor service, which reveals the keys of requests.
	Monitor bool
	// TakesNoLeases makes the node decide no check from leased credits, whatever the policies say. Edges can still lease.
	TakesNoLeases bool
	// Profiles enables /debug/pprof/ on the HTTP listener.
	Profiles bool

	// Parent makes the cluster a region of another cluster. Parent.Addresses is empty in a root
	// cluster.
	Parent federation.Config
	API    APIConfig
	Envoy  EnvoyConfig
	OTLP   OTLPConfig
}

// APIConfig configures the listener for the HTTP API, which is secured like the gRPC listener.
type APIConfig struct {
	// Address is the host:port to listen on. If it is empty, the node does not serve the API.
	Address string
	// Hosts lists further DNS names by which clients may address a node that does not authenticate them.
	Hosts []string
}

// EnvoyConfig configures the listener for Envoy's rate limit service.
type EnvoyConfig struct {
	// Address is the host:port to listen on. If it is empty, the node does not serve Envoy.
	Address string
	// Insecure turns off TLS and authorization on this listener.
	Insecure bool
}

// OTLPConfig selects the signals that the node exports by OTLP over gRPC. The zero value exports
// nothing. The exporters read their other settings from the standard OTEL_* environment variables.
type OTLPConfig struct {
	// Endpoint is the URL of the collector. If it is empty, the environment variables name it.
	Endpoint        string
	Metrics, Traces bool
}

// DefaultConfig returns a configuration that lacks only the node's ID, its data directory and its
// addresses.
func DefaultConfig() Config {
	return Config{
		Node:          transport.DefaultNodeConfig(),
		Fail:          service.FailClosed,
		Monitor:       true,
		MaxQueueDelay: admission.DefaultMaxDelay,
		Limits:        guard.DefaultLimits(),
	}
}
