package edge

import (
	crand "crypto/rand"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"reflect"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge/internal/hook"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"go.opentelemetry.io/otel/metric"
	"google.golang.org/grpc"
)

// Fail is the fail policy. It decides a request for which the edge has no credits while the cluster
// is unreachable.
type Fail uint8

const (
	// FailClosed denies the request, so the limit always holds.
	FailClosed Fail = iota
	// FailOpen admits the request, so the limit can be exceeded during an outage.
	FailOpen
)

func (f Fail) String() string {
	if f == FailOpen {
		return "open"
	}
	return "closed"
}

// TLSFiles names the PEM files of an edge. Cert has the edge's certificate followed by any
// intermediate certificates, Key has its private key, and CA has the certificate authorities that
// the edge trusts. An edge with a token needs only CA.
type TLSFiles struct{ Cert, Key, CA string }

// A Config configures an [Edge]. Only Addresses is required. Any other field that has its zero value
// takes the value that it has in [DefaultConfig].
type Config struct {
	// Addresses lists cluster nodes as host:port. The edge can use any node, and discovers the
	// leader through it. List several nodes, in case one is down.
	Addresses []string
	// EdgeID identifies this process. It has 1 to 128 bytes and must be unique among running edges.
	// If two processes use the same EdgeID, they take it over from each other about once a minute,
	// and the process that has lost it gets no leases or shares; see [ErrReplaced].
	EdgeID string
	// ClusterID is the ID of the cluster that this edge belongs to, as shown by "tkcoord status".
	// The edge ignores any other cluster that responds at Addresses, because two clusters with the
	// same policies would together admit twice the limit. If ClusterID is empty, the edge belongs
	// to the first cluster that responds.
	ClusterID string
	// AcceptNewCluster lets the edge switch to a different cluster that responds at Addresses. Set
	// it when a lost cluster is to be replaced by a new one. As long as both clusters respond, each
	// of them admits the whole limit. AcceptNewCluster cannot be combined with ClusterID.
	AcceptNewCluster bool
	// TLSFiles enables TLS with certificates from files. New connections use the current contents
	// of the files, so a certificate can be rotated without a restart. While the files are
	// inconsistent, the previous certificate stays in use. Logger receives a warning before a
	// certificate expires. If neither TLSFiles nor TLS is set, connections are not encrypted.
	TLSFiles TLSFiles
	// TLS is an alternative to TLSFiles, for certificates that do not come from files.
	TLS *tls.Config
	// TokenFile names a file with a bearer token, which the edge sends with each RPC in place of a
	// client certificate. The file is read again when it changes. Also set TLSFiles.CA or TLS, unless
	// a service mesh encrypts the connections.
	TokenFile string
	// Token is an alternative to TokenFile, for a token that does not come from a file.
	Token string
	// DialOptions are applied after the edge's own options and override them. The edge ignores
	// HTTPS_PROXY and connects directly. To connect through a proxy, pass grpc.WithContextDialer
	// with a function that dials through it.
	DialOptions []grpc.DialOption

	// Fail decides a request only if the edge has no credits for it and the cluster is unreachable.
	// A request that an overloaded cluster does not decide in time is treated in the same way; see
	// ErrOverloaded. With FailOpen, the limit can be exceeded during the outage or the overload.
	//
	// The cluster counts as unreachable only after the edge's own timeouts, UnavailableAfter and
	// AttemptTimeout, or if it is a region that is cut off from its parent. A request whose context
	// ends earlier is denied with the context's error, so a client cannot bypass a limit by setting
	// a short deadline. The edge keeps retrying in the background. From about UnavailableAfter
	// after the first failure, the fail policy decides immediately, even for requests with short
	// deadlines.
	Fail Fail
	// Shadow makes limiters, meters and concurrency limiters decide requests as usual, but admit
	// all of them. A request that would have been denied has Decision.Shadow set and, except at a
	// meter, is counted in [Stats]. Shadow has no effect on a [Semaphore].
	//
	// The cluster does not know of this setting, and counts such a request as denied. To try out one limit, put
	// its policy into shadow mode instead, which needs no deployment.
	Shadow bool
	// NoLeases makes the process lease no credits, so that the cluster decides each of its checks. Set
	// it in functions and short jobs, which may end without Close and then lose their credits.
	NoLeases bool
	// MaxKeys bounds the number of keys in all limiters together, in [1, 1<<24]. Each key takes about
	// 500 bytes. The edge keeps a key to earn and hold its lease, and to cache its denial. At the bound, a
	// new key evicts a key that has been granted no credits in its window. If there is none, the new
	// key's requests are strict checks, so a full table costs only speed. The same bound applies
	// separately to the keys of all concurrency limiters together, and to the keys of each meter.
	MaxKeys int

	// IdleAfter is how long a key must be unused before its credits are returned, from 10 ms to 1
	// h. A limiter with a Batch uses Batch.ReturnIdle instead. The credits are normally returned
	// within twice IdleAfter of the key's last use. A large value causes more recalls, and a small
	// value causes more strict checks for keys that are used only occasionally.
	IdleAfter time.Duration
	// Horizon is how far the forecast of a key's demand looks back and ahead, from 10 ms to 1 h. A
	// key in steady use holds about enough credits for Horizon or the rest of the window, whichever
	// is shorter. A short Horizon
	// adapts to changes sooner and causes more exchanges.
	Horizon time.Duration
	// AttemptTimeout is the timeout of one request to one node, from 1 ms to 1 min. After it, the
	// edge tries the next node. It must be longer than a round trip to the cluster plus a Raft
	// commit.
	AttemptTimeout time.Duration
	// UnavailableAfter is how long attempts must keep failing before the edge treats the cluster as
	// unreachable, up to 1 h. Until then, requests without credits wait for the cluster; afterwards
	// the fail policy decides immediately. No check waits for longer than UnavailableAfter plus
	// AttemptTimeout. The default outlasts the replacement of a silent leader, a recall, and the
	// restart of a single node.
	UnavailableAfter time.Duration
	// CloseTimeout bounds how long Close spends returning credits. Releasing a permit or leaving its
	// queue waits for the cluster for CloseTimeout or UnavailableAfter, whichever is longer.
	// CloseTimeout is at most 1 h.
	CloseTimeout time.Duration

	// Rates bounds the error of this machine's clock. The cluster sends its own bounds with each
	// response, and the edge uses the wider ones. Change Rates only for a machine whose clock is
	// less accurate than the cluster assumes.
	Rates clock.Rates
	// Monotonic reads this process's monotonic clock, which may have any origin. On machines that
	// can be suspended or live-migrated, use a clock that keeps running during the pause, such as
	// CLOCK_BOOTTIME.
	Monotonic func() clock.Nanos
	// OnAdmit, if not nil, is called for every request that is admitted from leased credits, with
	// the number of units, the lease's window, and the time of the admission according to
	// Monotonic. It runs synchronously in the call that admits the request, such as Allow, CheckAll
	// or Meter.Check, and may be called concurrently.
	OnAdmit func(policy, key string, n int64, window escrow.Window, at clock.Nanos)
	// OnDecision, if not nil, is called once for each request that a limiter, meter, concurrency
	// limiter or semaphore has allowed, denied or failed, wherever it was decided, and for each
	// settlement. Peek is not reported, and neither is a call whose list of parts or options is
	// invalid. Package decisionlog has a function for OnDecision that records traffic for a replay.
	//
	// OnDecision runs synchronously in the caller's goroutine, after the decision and with no lock
	// held, so it must be fast and safe for concurrent use. It cannot change the decision. If it
	// panics, the edge recovers, logs the first such panic, and returns the decision as usual.
	OnDecision func(Event)
	// Logger receives messages about an unreachable cluster, ended sessions and errors. The
	// default is slog.Default().
	Logger *slog.Logger
	// Meter, if not nil, is used to create the edge's OpenTelemetry metrics. See docs/reference/metrics.md.
	Meter metric.Meter

	// exchange replaces the connections to Addresses in the edges that run inside a node. It is set
	// through hooks.WithExchange.
	exchange hook.ExchangeFunc
	// divideKeys is set through hooks.DivideKeys.
	divideKeys bool
	// onNotice is set through hooks.WithNotices.
	onNotice hook.NoticeFunc
}

// DefaultConfig returns a configuration with default values and a unique EdgeID. The caller must
// set Addresses, or use [ConfigFromEnv] instead.
func DefaultConfig() Config {
	base := time.Now()
	return Config{
		EdgeID:           defaultID(),
		Fail:             FailClosed,
		MaxKeys:          65_536,
		IdleAfter:        5 * time.Second,
		Horizon:          10 * time.Second,
		AttemptTimeout:   500 * time.Millisecond,
		UnavailableAfter: 3 * time.Second,
		CloseTimeout:     2 * time.Second,
		Rates:            clock.DefaultRates(),
		Monotonic:        func() clock.Nanos { return clock.Nanos(time.Since(base)) },
		Logger:           slog.Default(),
	}
}

// withDefaults returns c with the default value in each field that is zero.
func (c *Config) withDefaults() Config {
	full := *c
	fields, defaults := reflect.ValueOf(&full).Elem(), reflect.ValueOf(DefaultConfig())
	for i := range fields.NumField() {
		if f := fields.Field(i); f.CanSet() && f.IsZero() {
			f.Set(defaults.Field(i))
		}
	}
	return full
}

// defaultID returns an EdgeID made of the host name, the process ID and a random suffix that makes
// it unique.
func defaultID() string {
	host, err := os.Hostname()
	if err != nil || !printable(host) || len(host) > 80 {
		host = "edge"
	}
	var b [6]byte
	_, _ = crand.Read(b[:]) // never fails
	return fmt.Sprintf("%s-%d-%s", host, os.Getpid(), hex.EncodeToString(b[:]))
}

const (
	maxEdgeID    = 128 // bytes
	maxClusterID = 255 // bytes
)

// Validate returns an error that lists every invalid field, or nil.
func (c *Config) Validate() error {
	full := c.withDefaults()
	return full.validate()
}

func (c *Config) validate() error {
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(len(c.Addresses) > 0 || c.exchange != nil, "Addresses: none given")
	check(len(c.Addresses) == 0 || c.exchange == nil, "Addresses: cannot be combined with an exchange function")
	check(!c.hasToken() || c.exchange == nil, "TokenFile or Token: cannot be combined with an exchange function")
	check(c.Token == "" || c.TokenFile == "", "Token: cannot be combined with TokenFile")
	check(c.Token == "" || secretfile.IsToken(c.Token), "Token: must consist of printable ASCII characters without spaces")
	check(c.TLS == nil || c.TLSFiles == TLSFiles{}, "TLSFiles: cannot be combined with TLS")
	for i, a := range c.Addresses {
		check(a != "" && strings.TrimSpace(a) == a, "Addresses[%d]: %q is not an address", i, a)
	}
	check(c.EdgeID != "" && len(c.EdgeID) <= maxEdgeID && printable(c.EdgeID),
		"EdgeID: %q is not 1 to %d bytes of UTF-8 without control characters", c.EdgeID, maxEdgeID)
	check(len(c.ClusterID) <= maxClusterID && printable(c.ClusterID),
		"ClusterID: %q is not up to %d bytes of UTF-8 without control characters", c.ClusterID, maxClusterID)
	check(c.ClusterID == "" || !c.AcceptNewCluster, "AcceptNewCluster: cannot be combined with ClusterID")
	check(c.Fail <= FailOpen, "Fail: %d is neither FailClosed nor FailOpen", c.Fail)
	check(c.MaxKeys >= 1 && c.MaxKeys <= 1<<24, "MaxKeys: %d is outside [1, %d]", c.MaxKeys, 1<<24)
	for _, d := range []struct {
		name     string
		d        time.Duration
		min, max time.Duration
	}{
		{"IdleAfter", c.IdleAfter, 10 * time.Millisecond, time.Hour},
		{"Horizon", c.Horizon, 10 * time.Millisecond, time.Hour},
		{"AttemptTimeout", c.AttemptTimeout, time.Millisecond, time.Minute},
		{"UnavailableAfter", c.UnavailableAfter, 0, time.Hour},
		{"CloseTimeout", c.CloseTimeout, 0, time.Hour},
	} {
		check(d.d >= d.min && d.d <= d.max, "%s: %v is outside [%v, %v]", d.name, d.d, d.min, d.max)
	}
	if err := c.Rates.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Rates: %w", err))
	}
	return errors.Join(errs...)
}

func (c *Config) hasToken() bool { return c.Token != "" || c.TokenFile != "" }

// printable reports whether s is valid UTF-8 without ASCII control characters and U+FFFD.
func printable(s string) bool {
	for _, r := range s {
		if r < 0x20 || r == 0x7f || r == utf8.RuneError {
			return false
		}
	}
	return true
}
