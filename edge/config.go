package edge

import (
	crand "crypto/rand"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"go.opentelemetry.io/otel/metric"
	"google.golang.org/grpc"
)

// Fail is the fail policy: what to do with a request when this edge has no
// credits for it and no coordinator answers.
type Fail uint8

const (
	FailClosed Fail = iota // deny: the limit always holds
	FailOpen               // admit: the limit does not hold meanwhile
)

func (f Fail) String() string {
	if f == FailOpen {
		return "open"
	}
	return "closed"
}

// TLSFiles names the PEM files of an edge: its certificate with any intermediate
// ones after it, the key of the certificate, and the authorities that it trusts.
type TLSFiles struct{ Cert, Key, CA string }

// A Config describes an edge. Begin with DefaultConfig.
type Config struct {
	// Addresses of nodes, host:port. Any node answers, and the edge finds the
	// leader through it. Give several, in case one of them is down.
	Addresses []string
	// EdgeID names this process, 1 to 128 bytes, unique among running edges. Two
	// processes with the same EdgeID take it from each other about once per
	// minute, and the one that has lost it denies with ErrReplaced.
	EdgeID string
	// ClusterID is the id of the cluster that this edge belongs to, as "tkcoord
	// status" shows it. If another cluster answers at Addresses, the edge ignores
	// it: two clusters with the same budgets would admit the limit twice. With ""
	// the edge belongs to the first cluster that answers.
	ClusterID string
	// AcceptNewCluster lets the edge change to another cluster that answers. Set
	// it when a lost cluster is replaced by a new one. While both answer, each of
	// them admits the whole limit. It cannot be combined with ClusterID.
	AcceptNewCluster bool
	// TLSFiles secure the connections. New connections use new files, so a
	// certificate can be replaced without a restart. While the files do not fit
	// together the old certificate stays in use. Logger gets a warning before a
	// certificate ends. Without TLSFiles and TLS the connections are plaintext.
	TLSFiles TLSFiles
	// TLS is used instead of TLSFiles if certificates do not come from files.
	TLS *tls.Config
	// TokenFile names a file with a token that the edge shows, where TLS ends before the
	// nodes. It is read again when it changes. With TLS to the proxy set TLS, too: the token
	// is the only thing that says who the edge is.
	TokenFile string
	// DialOptions are added after the edge's own and override them. The edge
	// ignores HTTPS_PROXY and connects directly. If there must be a proxy, pass
	// grpc.WithContextDialer with a function that connects through it.
	DialOptions []grpc.DialOption

	// Fail is used only when this edge has no credits for a request and no
	// coordinator answers. With FailOpen the limit does not hold meanwhile.
	//
	// Only the edge's own timeouts, Patience and AttemptTimeout, decide that no
	// coordinator answers. A request whose context ends earlier is denied with the
	// error of the context, so a client cannot bypass a limit with a short deadline.
	// The edge keeps trying by itself. From about Patience after the first failure
	// the fail policy decides at once, also for requests with short deadlines.
	Fail Fail
	// Shadow decides and counts as usual, but admits every request. Those that it
	// would have denied are marked in the Decision and counted in Stats.
	Shadow bool
	// MaxKeys bounds the keys of all limiters together, in [1, 1<<24]. Each takes
	// about 500 bytes. A new key replaces one that holds nothing and has spent
	// nothing. If there is none, it is refused with ErrTooManyKeys. A key that
	// spent something is kept until its window is over. So with daily windows
	// MaxKeys must be larger than the number of keys in a day.
	MaxKeys int

	// IdleAfter is how long a key must be unused before its credits are returned.
	// They are returned at most twice as long after its last use, or after an eighth
	// of the window if they are less than a hundredth of what is left of the budget.
	// A long time keeps credits from other edges. A short one causes more exchanges
	// for keys that are used now and then.
	IdleAfter time.Duration
	// Horizon is how far the forecast of a key's demand looks back, and ahead. A key in
	// steady use holds credits for at most that time or the rest of the window, whichever
	// is shorter. A short Horizon follows changes sooner and causes more exchanges.
	Horizon time.Duration
	// AttemptTimeout bounds one exchange with one node, after which the next node
	// is asked. It must be longer than a round trip with a commit.
	AttemptTimeout time.Duration
	// UnavailableAfter is how long exchanges may fail before the coordinator counts as
	// away. Until then Allow and Check wait; from then on the fail policy decides at
	// once. So no request waits for longer than Patience and one AttemptTimeout.
	// It should be longer than an election, which takes about a second.
	UnavailableAfter time.Duration
	// CloseTimeout bounds how long Close may take to return credits.
	CloseTimeout time.Duration

	// Rates are the assumptions about this machine's clock. The cluster sends its
	// own with each answer, and the edge uses the larger ones. So change them only
	// for a machine whose clock is worse than the cluster assumes.
	Rates clock.Rates
	// Monotonic reads this process's monotonic clock. It may begin anywhere. On
	// machines that are suspended or migrated live, use a clock that does not stop
	// meanwhile, such as CLOCK_BOOTTIME.
	Monotonic func() clock.Nanos
	// OnAdmit is called for every admission from credits, with the number of
	// units, the window, and the reading of Monotonic. It runs inside Allow,
	// TryAllow and Check. May be nil.
	OnAdmit func(policy, key string, n int64, window escrow.Window, at clock.Nanos)
	// Logger gets messages about a coordinator that is away, ended sessions, and
	// errors.
	Logger *slog.Logger
	// Meter makes the metrics, see docs/metrics.md. May be nil.
	Meter metric.Meter

	// exchange replaces the connections to Addresses in the edges that run inside a node. It is set
	// through hooks.WithExchange.
	exchange edgehook.ExchangeFunc
}

// DefaultConfig returns a configuration that lacks only Addresses.
func DefaultConfig() Config {
	base := time.Now()
	return Config{
		EdgeID:           defaultID(),
		Fail:             FailClosed,
		MaxKeys:          65_536,
		IdleAfter:        5 * time.Second,
		Horizon:          10 * time.Second,
		AttemptTimeout:   500 * time.Millisecond,
		UnavailableAfter: time.Second,
		CloseTimeout:     2 * time.Second,
		Rates:            clock.DefaultRates(),
		Monotonic:        func() clock.Nanos { return clock.Nanos(time.Since(base)) },
		Logger:           slog.Default(),
	}
}

// defaultID returns a name that people can read, with a random end that makes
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

// Validate reports everything that is out of range.
func (c *Config) Validate() error {
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(len(c.Addresses) > 0 || c.exchange != nil, "Addresses: none given")
	check(len(c.Addresses) == 0 || c.exchange == nil, "Addresses: given beside an exchange function, want one of the two")
	check(c.TokenFile == "" || c.exchange == nil, "TokenFile: given beside an exchange function, want one of the two")
	check(c.TLS == nil || c.TLSFiles == TLSFiles{}, "TLSFiles: given beside TLS, want one of the two")
	for i, a := range c.Addresses {
		check(a != "" && strings.TrimSpace(a) == a, "Addresses[%d]: %q is not an address", i, a)
	}
	check(c.EdgeID != "" && len(c.EdgeID) <= maxEdgeID && printable(c.EdgeID),
		"EdgeID: %q is not 1 to %d bytes of UTF-8 without control characters", c.EdgeID, maxEdgeID)
	check(len(c.ClusterID) <= maxClusterID && printable(c.ClusterID),
		"ClusterID: %q is not up to %d bytes of UTF-8 without control characters", c.ClusterID, maxClusterID)
	check(c.ClusterID == "" || !c.AcceptNewCluster, "AcceptNewCluster: set beside ClusterID, want one of the two")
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
		{"Patience", c.UnavailableAfter, 0, time.Hour},
		{"CloseTimeout", c.CloseTimeout, 0, time.Hour},
	} {
		check(d.d >= d.min && d.d <= d.max, "%s: %v is outside [%v, %v]", d.name, d.d, d.min, d.max)
	}
	if err := c.Rates.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Rates: %w", err))
	}
	check(c.Monotonic != nil, "Monotonic: missing")
	check(c.Logger != nil, "Logger: missing")
	return errors.Join(errs...)
}

func printable(s string) bool {
	for _, r := range s {
		if r < 0x20 || r == 0x7f || r == utf8.RuneError {
			return false
		}
	}
	return true
}
