package gateway

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

// callers gives each installation only the credential that the guide prescribes.
const callers = `
- {name: nodes, role: node, token: token-of-the-cluster-nodes}
- {name: ops, role: operator, token: token-of-the-caller-ops}
- {name: main, role: gateway, token: token-of-the-caller-main, policies: ["envoy-gateway:main:*"]}
- {name: other, role: gateway, token: token-of-the-caller-other, policies: ["envoy-gateway:other:*"]}
`

func withToken(caller string) grpc.DialOption {
	return grpc.WithPerRPCCredentials(secretfile.FixedToken("token-of-the-caller-" + caller))
}

var plaintext = grpc.WithTransportCredentials(insecure.NewCredentials())

// A fixture is a real cluster, and a second network for the controllers, relays and Envoys. It runs
// on virtual time, which starts at midnight UTC.
type fixture struct {
	*testing.T
	cluster *testcluster.Cluster
	admin   tkcoordv1.AdminClient
	network *memnet.Network
	hosts   int
}

func runFixture(t *testing.T, test func(*fixture), options ...testcluster.Option) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "callers.yaml")
	if err := os.WriteFile(file, []byte(callers), 0o600); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t, network: memnet.New(memnet.Config{})}
		table, err := access.OpenCallers(file, slog.New(slog.DiscardHandler))
		f.check(err)
		f.cluster = testcluster.NewCluster(t, "version: 2\npolicies: {api: {limit: 1, period: 1h}}",
			append(options, testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Callers = table }))...)
		f.admin = tkcoordv1.NewAdminClient(f.cluster.Conn(withToken("ops")))
		test(f)
	})
}

func (f *fixture) check(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) newHost() (ip string, _ *memnet.Host) {
	f.hosts++
	ip = fmt.Sprint("198.19.0.", f.hosts)
	return ip, f.network.NewHost(ip)
}

// settle lets one second pass, which is what the tests mean by "at once".
func settle() { time.Sleep(time.Second) }

// listPolicies returns the version of the policies, and the names that contain text.
func (f *fixture) listPolicies(text string) (version uint64, names []string) {
	f.Helper()
	res, err := f.admin.GetPolicies(f.Context(), &tkcoordv1.GetPoliciesRequest{})
	f.check(err)
	for _, p := range res.Policies {
		if strings.Contains(p.Policy.Name, text) {
			names = append(names, p.Policy.Name)
		}
	}
	return res.Version, names
}

func (f *fixture) wantPolicies(text string, want int) {
	f.Helper()
	if _, names := f.listPolicies(text); len(names) != want {
		f.Fatalf("at %v, the policies with %q are %q, want %d", time.Now().UTC().Format(time.TimeOnly), text, names, want)
	}
}

// A controller is an xDS server that behaves like the snapshot cache of go-control-plane, which
// Envoy Gateway uses. It answers a request only when its snapshot has another version, even a NACK.
// It counts versions from 1, and a snapshot without resources has the version "".
type controller struct {
	f       *fixture
	address string
	host    *memnet.Host
	server  *grpc.Server

	mu        sync.Mutex // guards the fields below
	snapshot  *envoyv1.DiscoveryResponse
	changed   chan struct{}
	versions  int
	responses int
	// rejection is the error of the latest acknowledgement.
	rejection string
}

func (f *fixture) startController(domains ...*envoyv1.DomainConfig) *controller {
	ip, host := f.newHost()
	c := &controller{f: f, address: ip + ":18001", host: host, changed: make(chan struct{})}
	c.start()
	c.publish(domains...)
	f.Cleanup(func() { c.server.Stop() })
	return c
}

// start starts a controller that has no snapshot yet.
func (c *controller) start() {
	l, err := c.host.Listen(c.address)
	c.f.check(err)
	c.snapshot, c.versions, c.server = nil, 0, grpc.NewServer(grpc.WaitForHandlers(true))
	c.server.RegisterService(&grpc.ServiceDesc{ServiceName: envoyv1.DiscoveryService, Streams: []grpc.StreamDesc{
		{StreamName: path.Base(envoyv1.StreamResources), Handler: c.serveStream, ClientStreams: true, ServerStreams: true},
	}}, nil)
	go c.server.Serve(l)
}

func (c *controller) publish(domains ...*envoyv1.DomainConfig) {
	var resources []*anypb.Any
	for _, d := range domains {
		encoded, err := proto.Marshal(d)
		c.f.check(err)
		resources = append(resources, &anypb.Any{TypeUrl: envoyv1.DomainConfigType, Value: encoded})
	}
	c.publishResources(resources...)
}

func (c *controller) publishResources(resources ...*anypb.Any) {
	c.mu.Lock()
	c.versions++
	c.snapshot = &envoyv1.DiscoveryResponse{Resources: resources, Nonce: "nonce"}
	if len(resources) > 0 {
		c.snapshot.VersionInfo = strconv.Itoa(c.versions)
	}
	close(c.changed)
	c.changed = make(chan struct{})
	c.mu.Unlock()
	settle()
}

func (c *controller) serveStream(_ any, stream grpc.ServerStream) error {
	for {
		req := new(envoyv1.DiscoveryRequest)
		if err := stream.RecvMsg(req); err != nil {
			return err
		}
		if err := c.respond(stream, req); err != nil {
			return err
		}
	}
}

func (c *controller) respond(stream grpc.ServerStream, req *envoyv1.DiscoveryRequest) error {
	for {
		c.mu.Lock()
		snapshot, changed := c.snapshot, c.changed
		isDue := snapshot != nil && snapshot.VersionInfo != req.VersionInfo &&
			req.Node.GetId() == "envoy-ratelimit" && req.TypeUrl == envoyv1.DomainConfigType
		if req.ResponseNonce != "" {
			c.rejection = req.ErrorDetail.GetMessage()
		}
		if isDue {
			c.responses++
		}
		c.mu.Unlock()
		if isDue {
			return stream.SendMsg(snapshot)
		}
		select {
		case <-changed:
		case <-stream.Context().Done():
			return nil
		}
	}
}

func (c *controller) status() (responses int, rejection string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.responses, c.rejection
}

// A replica is a running relay, with an Envoy that calls it.
type replica struct {
	*Relay
	f     *fixture
	ip    string
	envoy *grpc.ClientConn
	stop  func()
	log   logBuffer
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

func (f *fixture) startRelay(name string, c *controller, changes ...func(*Config)) *replica {
	ip, host := f.newHost()
	r, cluster := &replica{f: f, ip: ip}, f.cluster.EdgeConfig()
	cfg := Config{
		Name: name, NodeAddresses: cluster.Addresses, NodeOptions: append(cluster.DialOptions, plaintext, withToken(name)),
		ControllerAddress: c.address, NodeID: "envoy-ratelimit",
		ControllerOptions: []grpc.DialOption{plaintext, grpc.WithContextDialer(host.Dial)},
		Credentials:       insecure.NewCredentials(), Log: slog.New(slog.NewTextHandler(&r.log, nil)),
	}
	for _, address := range cluster.Addresses {
		node, _, _ := net.SplitHostPort(address)
		cfg.EnvoyAddresses = append(cfg.EnvoyAddresses, node+":7704")
	}
	for _, change := range changes {
		change(&cfg)
	}
	r.Relay = New(cfg)
	l, err := host.Listen(ip + ":8081")
	f.check(err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- r.Run(ctx, l) }()
	_, envoyHost := f.newHost()
	r.envoy, err = grpc.NewClient("passthrough:///"+ip+":8081", plaintext, grpc.WithContextDialer(envoyHost.Dial))
	f.check(err)
	r.stop = sync.OnceFunc(func() {
		cancel()
		f.check(<-done)
		f.check(r.envoy.Close())
		if f.Failed() {
			f.Logf("the log of the relay at %s:\n%s", ip, &r.log)
		}
	})
	f.Cleanup(r.stop)
	time.Sleep(2 * retryInterval)
	return r
}

func (r *replica) get(page string) (status int, body string) {
	w := httptest.NewRecorder()
	r.Handler().ServeHTTP(w, httptest.NewRequest("GET", page, nil))
	return w.Code, w.Body.String()
}

func (r *replica) wantMetric(line string) {
	r.f.Helper()
	if _, page := r.get("/metrics"); !slices.Contains(strings.Split(page, "\n"), line) {
		r.f.Errorf("the metrics lack %q:\n%s", line, page)
	}
}

// These are two domains of the gateway.
const web, shop = "default/eg/http", "default/shop/http"

// routeName returns the gateway's name for a route, whose host is the last element.
func routeName(route string) string { return "httproute/default/app/rule/0/match/0/" + route }

// perUser returns the rule that the gateway generates for a limit on each value of a header.
func perUser(route string, limit uint32, unit envoyv1.Unit) *envoyv1.DescriptorConfig {
	return &envoyv1.DescriptorConfig{Key: routeName(route), Value: routeName(route), Descriptors: []*envoyv1.DescriptorConfig{
		{Key: "rule-0-match-0", RateLimit: &envoyv1.LimitConfig{RequestsPerUnit: limit, Unit: unit}},
	}}
}

func daily(route string, limit uint32) *envoyv1.DescriptorConfig {
	return perUser(route, limit, envoyv1.Unit_UNIT_DAY)
}

func domain(name string, rules ...*envoyv1.DescriptorConfig) *envoyv1.DomainConfig {
	return &envoyv1.DomainConfig{Name: name, Domain: name, Descriptors: rules}
}

func request(domain, route, user string) *envoyv1.RateLimitRequest {
	return &envoyv1.RateLimitRequest{Domain: domain, Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{
		{Key: routeName(route), Value: []byte(routeName(route))}, {Key: "rule-0-match-0", Value: []byte(user)},
	}}}}
}

func (r *replica) call(req *envoyv1.RateLimitRequest) (*envoyv1.RateLimitResponse, error) {
	ctx, cancel := context.WithTimeout(r.f.Context(), time.Second)
	defer cancel()
	res := new(envoyv1.RateLimitResponse)
	return res, r.envoy.Invoke(ctx, envoyv1.ShouldRateLimit, req, res)
}

// unlimited is the number of requests that wantAdmitted sends.
const unlimited = 12

// wantAdmitted sends a request many times, and checks how many of them are admitted.
func (r *replica) wantAdmitted(req *envoyv1.RateLimitRequest, want int) {
	r.f.Helper()
	admitted := 0
	for range unlimited {
		res, err := r.call(req)
		r.f.check(err)
		if res.OverallCode == envoyv1.Code_CODE_OK {
			admitted++
		}
	}
	if admitted != want {
		r.f.Fatalf("%d of %d requests were admitted, want %d: %v", admitted, unlimited, want, req)
	}
}
