package upstream

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/catalog"
)

// Config configures a Cluster.
type Config struct {
	// SDK has the addresses and the credential. Its Logger is replaced by Log, and its Fail affects only the log.
	SDK edge.Config
	// ExplainUnreachable returns why no node can be reached, with advice, or nil if it finds no reason. It may be nil.
	ExplainUnreachable func(context.Context) error
	Log                *slog.Logger
}

// A Cluster is an edge process's view of its cluster. It is safe for concurrent use.
type Cluster struct {
	cfg      Config
	edge     *edge.Edge
	link     embedded.Link
	policies *policyCopy
	catalog  *catalog.Catalog
	// decidedAt is the cluster clock of the latest decision that a node has sent, in Unix ms.
	decidedAt atomic.Int64
}

// Open returns a Cluster without waiting for any node. It fails if cfg.SDK is invalid or names a file that cannot be read. Call Run to
// get the policies, and close the result of Edge at the end.
func Open(cfg Config) (*Cluster, error) {
	c := &Cluster{cfg: cfg, policies: newPolicyCopy()}
	c.catalog = catalog.NewFrom(c.policies)
	sdk := embedded.Edge.DivideKeys(embedded.Edge.WithNotices(cfg.SDK, c.policies.noteVersion))
	sdk.Logger = slog.New(sdkLogHandler{cfg.Log.Handler(), c})
	now, cancel := context.WithCancel(context.Background())
	cancel() // With a canceled context, Open does not wait for the first exchange.
	var err error
	c.edge, err = edge.Open(now, sdk)
	if err != nil {
		return nil, err
	}
	c.link = embedded.Edge.LinkOf(c.edge)
	return c, nil
}

// An sdkLogHandler handles the SDK's log. While the process is not ready, Cluster.Run reports the cause once, and the
// SDK's messages would only repeat it in other words.
type sdkLogHandler struct {
	slog.Handler
	cluster *Cluster
}

func (h sdkLogHandler) Enabled(ctx context.Context, level slog.Level) bool {
	if h.cluster.CheckReady() != nil {
		level = slog.LevelDebug
	}
	return h.Handler.Enabled(ctx, level)
}

func (h sdkLogHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return sdkLogHandler{h.Handler.WithAttrs(attrs), h.cluster}
}

// Edge returns the SDK's edge, through which the process leases credits.
func (c *Cluster) Edge() *edge.Edge { return c.edge }

// Catalog returns the policies that the edge's credential may use.
func (c *Cluster) Catalog() *catalog.Catalog { return c.catalog }

// Now implements decide.View. The SDK's estimate may lag a little, and a time before a decision would make its reset seem to be
// more than one period away.
func (c *Cluster) Now() clock.Millis {
	return max(c.link.ClusterTime(), clock.Millis(c.decidedAt.Load()))
}

// IsServing implements decide.View.
func (c *Cluster) IsServing() bool { return c.CheckReady() == nil }

// HasPolicies reports whether the edge has ever received its policies. It keeps them while it is not ready, so that it can still deny
// the requests under those that fail closed.
func (c *Cluster) HasPolicies() bool { return c.policies.PolicyVersion() > 0 }

// KeyVersion implements decide.View.
func (c *Cluster) KeyVersion(policy, key string) uint64 { return c.link.KeyVersion(policy, key) }

// NoteKeyChange makes the edge forget the denials of a key that one of its own callers has changed. The cluster's notice could arrive
// after that caller's next request.
func (c *Cluster) NoteKeyChange(policy, key string) { c.link.NoteKeyChange(policy, key) }

// MatchPattern implements decide.View.
func (c *Cluster) MatchPattern(p *fsm.Part) error {
	if entry := c.catalog.Lookup(p.Policy); entry != nil {
		return entry.Sizes().MatchPattern(p.Key, p.WholeKey, &p.Requested)
	}
	return nil
}

// FindBlock implements decide.View. An edge knows only the blocks for which it has had a denial.
func (c *Cluster) FindBlock(p *fsm.Part, _ *fsm.ReservationTerms) (block *strategy.Decision, err error) {
	entry := c.catalog.Lookup(p.Policy)
	if entry != nil && p.Requested.Plan != "" {
		err = entry.Sizes().CheckPlan(p.Requested.Plan)
	}
	if isEnforced := entry != nil && !entry.Shadow && !p.Shadow; isEnforced && err == nil {
		block = c.link.FindBlock(p.Policy, p.Key, p.Requested.Plan)
	}
	return block, err
}

// Decision implements decide.Recorder.
func (c *Cluster) Decision(_ context.Context, policy string, _ strategy.Name, key string, _ int64, d strategy.Decision, _ time.Duration) {
	if d.WouldDeny() {
		c.link.CountDenial(policy, key, &d)
	}
}

// Outcome implements decide.Recorder.
func (c *Cluster) Outcome(ctx context.Context, p *policy.Policy, key string, d strategy.Decision) {
	c.Decision(ctx, p.Name, "", key, 0, d, 0)
}

// maxLinger bounds the result of Linger.
const maxLinger = time.Second

// Linger implements decide.Config.Linger. The time is enough for a response that is on its way, and too short for an election, after
// which the cluster would charge requests whose callers have long left.
func (c *Cluster) Linger() time.Duration { return min(2*c.link.RoundTrip(), maxLinger) }
