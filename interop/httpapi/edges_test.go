package httpapi

import (
	"net/http"
	"net/netip"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
)

// An edgeProcess is one "tkcoord edge". It keeps its addresses when it is restarted.
type edgeProcess struct {
	*host.Process
	// api, envoy and http are the addresses of the listeners.
	api, envoy, http string
	// toNodes has a relay to each node if the edge has a network namespace of its own.
	toNodes []*relay
}

// withEdges returns a copy of c that has ready edges in the place of the nodes' HTTP APIs.
func (c *cluster) withEdges(t *testing.T, count int, flags ...string) *cluster {
	var edges []*edgeProcess
	for range count {
		edges = append(edges, c.startEdge(t, nil, flags...))
	}
	return c.withOnly(t, edges...)
}

// withOnly is like withEdges, for edges that have been started.
func (c *cluster) withOnly(t *testing.T, edges ...*edgeProcess) *cluster {
	changed := *c
	changed.api, changed.edges = nil, edges
	for _, e := range edges {
		await(t, "the edge is ready", func() bool { return e.getPage(t, "/readyz").status == http.StatusOK })
		changed.api = append(changed.api, e.api)
	}
	return &changed
}

// protectEdges returns the flags of edges that want clientToken from their callers, and that serve TLS if the nodes do.
func (c *cluster) protectEdges(t *testing.T) []string {
	flags := []string{"--app-token-file=" + write(t, c.dir, "edges-app.token", clientToken)}
	if c.tlsDir == "" {
		return flags
	}
	// The name of the cluster is the one that docs/operators/envoy.md verifies. It is not that of c, so the nodes would refuse this
	// certificate.
	run(t, c.dir, c.binary, "cert", "node", "edge", "--dir=tls", "--cluster=prod", "--host=127.0.0.1")
	base := filepath.Join(c.tlsDir, "node-edge")
	return append(flags, "--listen-tls-cert="+base+".pem", "--listen-tls-key="+base+"-key.pem")
}

// startEdge starts an edge in namespace, which may be nil, and waits until it listens. The edge uses the nodes of c, unless the first
// flag is --addr.
func (c *cluster) startEdge(t *testing.T, namespace *netfault.Namespace, flags ...string) *edgeProcess {
	dir, e := t.TempDir(), &edgeProcess{api: freeAddress(t), envoy: freeAddress(t), http: freeAddress(t)}
	argv := []string{
		c.binary, "edge", "--token-file=" + write(t, dir, "token", edgeToken), "--api=" + e.api, "--envoy=" + e.envoy, "--http=" + e.http,
	}
	if len(flags) == 0 || !strings.HasPrefix(flags[0], "--addr=") {
		argv = append(argv, "--addr="+strings.Join(c.Addresses(), ","))
	}
	if c.tlsDir != "" {
		argv = append(argv, "--tls-ca="+filepath.Join(c.tlsDir, "ca.pem"))
	}
	var thread *netfault.Thread
	if namespace != nil {
		thread = namespace.Thread
		for _, address := range c.Addresses() {
			e.toNodes = append(e.toNodes, startRelayBetween(t, namespace, address, testNetwork{}, address))
		}
		for _, address := range []string{e.api, e.envoy, e.http} {
			startRelayBetween(t, testNetwork{}, address, namespace, address)
		}
	}
	e.Process = startProgram(t, thread, dir, nil, slices.Concat(argv, flags)...)
	t.Cleanup(func() {
		for _, exit := range e.Exits() {
			if !exit.Expected {
				t.Errorf("an edge has ended by itself: %s", exit.State)
			}
		}
	})
	_, err := e.AwaitListening(t.Context())
	check(t, err)
	return e
}

// startRemoteEdge starts an edge that setCut can cut off. An edge follows the leader to the address that the leader advertises, and
// would bypass a relay at another address, so this edge has a network namespace with relays at the nodes' own addresses.
func (c *cluster) startRemoteEdge(t *testing.T, flags ...string) *edgeProcess {
	namespace, err := netfault.OpenNamespace(netip.MustParsePrefix("192.0.2.1/24"))
	if err != nil {
		testenv.SkipMissing(t, "network namespaces", err)
	}
	t.Cleanup(func() { check(t, namespace.Close()) })
	return c.startEdge(t, namespace, flags...)
}

// setCut begins or ends a silent cut between a result of startRemoteEdge and all nodes.
func (e *edgeProcess) setCut(isCut bool) {
	for _, r := range e.toNodes {
		r.setCut(isCut)
	}
}

func (e *edgeProcess) getPage(t *testing.T, path string) response {
	return send(t, loopback, "http://"+e.http+path, "")
}

// sum returns the sum of the series of a metric that have all the labels, each of the form name="value".
func (e *edgeProcess) sum(t *testing.T, metric string, labels ...string) (sum int) {
	page := e.getPage(t, "/metrics").want(t, http.StatusOK).body
	for _, series := range regexp.MustCompile(`(?m)^`+metric+`(\{.*\})? (\S+)$`).FindAllStringSubmatch(page, -1) {
		value, err := strconv.ParseFloat(series[2], 64)
		check(t, err)
		if !slices.ContainsFunc(labels, func(label string) bool { return !strings.Contains(series[1], label) }) {
			sum += int(value)
		}
	}
	return sum
}

// wantMostlyLocal checks that the edges have admitted at least the given number of requests, and most of them from their credits.
func wantMostlyLocal(t *testing.T, atLeast int, edges ...*edgeProcess) {
	t.Helper()
	all, local := 0, 0
	for _, e := range edges {
		all += e.sum(t, "tkcoord_edge_requests_total", `result="allowed"`)
		local += e.sum(t, "tkcoord_edge_requests_total", `result="allowed"`, `decided_by="edge"`)
	}
	t.Logf("the edges have decided %d of %d admissions", local, all)
	if all < atLeast || 2*local <= all {
		t.Errorf("the edges have decided %d of %d admissions, want most of at least %d", local, all, atLeast)
	}
}
