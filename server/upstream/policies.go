package upstream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

const (
	// fetchTimeout bounds one request for the policies, which may have many megabytes.
	fetchTimeout = 30 * time.Second
	// A failed request is repeated after a random delay, whose bound doubles from minFetchDelay to maxFetchDelay.
	minFetchDelay, maxFetchDelay = 20 * time.Millisecond, time.Second
	// pollInterval is the longest time between two requests. Notices alone are not enough: the Watch stream may come from a node that
	// is cut off from its cluster, and only a failed request makes an idle edge leave a node that has stopped.
	pollInterval = 5 * time.Second
)

// errStarting says why the process is not ready before its first request for the policies has ended.
var errStarting = errors.New("it is connecting to the cluster")

// A policyCopy has the policies that the edge has received. It implements catalog.Source.
type policyCopy struct {
	// announced is the latest version that the Watch stream has named. wake has a value if the copy may be out of date.
	announced atomic.Uint64
	wake      chan struct{}
	// problem says why the process is not ready, and is nil if it is.
	problem atomic.Pointer[error]
	// changes counts the changes of the copy. It serves as the catalog's version, because that of the cluster can fall in a recovery.
	changes atomic.Uint64

	// epoch and version are those of the latest EdgePoliciesResponse. Only Cluster.Run uses them.
	epoch   []byte
	version uint64

	mu      sync.Mutex // guards the fields below, and orders the changes
	byName  map[string]fsm.PolicyStatus
	changed chan struct{}
}

func newPolicyCopy() *policyCopy {
	p := &policyCopy{wake: make(chan struct{}, 1), byName: make(map[string]fsm.PolicyStatus), changed: make(chan struct{})}
	p.problem.Store(&errStarting)
	return p
}

// PolicyVersion implements catalog.Source.
func (p *policyCopy) PolicyVersion() uint64 { return p.changes.Load() }

// Policies implements catalog.Source.
func (p *policyCopy) Policies() (uint64, []fsm.PolicyStatus) {
	p.mu.Lock()
	defer p.mu.Unlock()
	byName := func(a, b fsm.PolicyStatus) int { return strings.Compare(a.Name, b.Name) }
	return p.changes.Load(), slices.SortedFunc(maps.Values(p.byName), byName)
}

// Changed implements catalog.Source.
func (p *policyCopy) Changed() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.changed
}

// noteVersion implements embedded.NoticeFunc. A new stream may come from a recovered cluster, or follow a change of the edge's
// credential, so the same version may then stand for other policies.
func (p *policyCopy) noteVersion(version uint64, beginsStream bool) {
	previous := p.announced.Swap(version)
	if previous != version || beginsStream {
		p.requestFetch()
	}
}

// requestFetch makes Cluster.Run ask for the policies again.
func (p *policyCopy) requestFetch() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// apply applies a whole response. It leaves out a policy that it cannot decode, such as one with a setting of a newer release. The
// requests under that policy then go to the cluster, like all that name an unknown policy.
func (p *policyCopy) apply(res *tkcoordv1.EdgePoliciesResponse, log *slog.Logger) {
	p.epoch, p.version = res.Epoch, res.Version
	if res.IsIncremental && len(res.Policies)+len(res.Deleted) == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if !res.IsIncremental {
		clear(p.byName)
	}
	for _, name := range res.Deleted {
		delete(p.byName, name)
	}
	for _, message := range res.Policies {
		decoded, err := policyproto.Unmarshal(message.Policy)
		if err != nil {
			log.Warn("the edge cannot read a policy, and passes its requests on: upgrade the edge", "policy", message.Name, "err", err)
			delete(p.byName, message.Name)
			continue
		}
		p.byName[message.Name] = fsm.PolicyStatus{Policy: decoded, Inherited: message.Inherited}
	}
	p.changes.Add(1)
	close(p.changed)
	p.changed = make(chan struct{})
}

// CheckReady returns why the process must not serve requests, or nil. The process is ready once it has the policies. It stays ready in
// an outage, but not if the cluster refuses its credential or has been replaced.
func (c *Cluster) CheckReady() error {
	if problem := c.policies.problem.Load(); problem != nil {
		return *problem
	}
	return nil
}

// Run keeps the policies up to date until ctx ends.
func (c *Cluster) Run(ctx context.Context) {
	p, delay := c.policies, minFetchDelay
	var reported problemKind
	for failures := 0; ctx.Err() == nil; {
		err := c.fetchPolicies(ctx)
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			c.catalog.Refresh()
			if c.CheckReady() != nil {
				p.problem.Store(nil)
				c.cfg.Log.Info("the edge is ready", "policies", len(c.catalog.Current().All))
			}
			failures, reported = 0, noProblem
		} else {
			failures++
			// One node may be misconfigured, or may not have a new token yet. The first attempt may have gone to an unlisted leader.
			if hasTriedAllNodes := failures > len(c.cfg.SDK.Addresses); hasTriedAllNodes {
				reported = c.reportProblem(ctx, err, reported)
			}
		}
		pause := pollInterval
		if isBehind := p.version < p.announced.Load(); err != nil || isBehind {
			pause, delay = delay, min(2*delay, maxFetchDelay)
		} else {
			delay = minFetchDelay
		}
		select {
		case <-p.wake:
		case <-time.After(pause/2 + rand.N(pause/2)):
		case <-ctx.Done():
		}
	}
}

// fetchPolicies makes one attempt to bring the copy up to date.
func (c *Cluster) fetchPolicies(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	req := &tkcoordv1.EdgePoliciesRequest{ClusterId: c.link.ClusterID(), Epoch: c.policies.epoch, Version: c.policies.version}
	var whole *tkcoordv1.EdgePoliciesResponse
	var err error
	closed := c.link.Call(false, func(conn *grpc.ClientConn) error {
		whole, err = receivePolicies(ctx, conn, req)
		if err != nil && kindOf(err) > noService {
			return errTryAnotherNode
		}
		return err
	})
	if err := cmp.Or(err, closed); err != nil {
		return err
	}
	c.policies.apply(whole, c.cfg.Log)
	return nil
}

// errTryAnotherNode makes embedded.Link.Call leave a node.
var errTryAnotherNode = status.Error(codes.Unavailable, "the node has refused the edge")

// receivePolicies calls Edge.Policies, and joins the parts of its response.
func receivePolicies(
	ctx context.Context, conn *grpc.ClientConn, req *tkcoordv1.EdgePoliciesRequest,
) (*tkcoordv1.EdgePoliciesResponse, error) {
	stream, err := tkcoordv1.NewEdgeClient(conn).Policies(ctx, req, grpc.MaxCallRecvMsgSize(wire.MaxUploadBytes+wire.MaxMessage))
	if err != nil {
		return nil, err
	}
	whole := new(tkcoordv1.EdgePoliciesResponse)
	for {
		part, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF) && len(whole.Epoch) == 0:
			return nil, status.Error(codes.Unimplemented, "the response is empty")
		case errors.Is(err, io.EOF):
			return whole, nil
		case err != nil:
			return nil, err
		}
		part.Policies, part.Deleted = append(whole.Policies, part.Policies...), append(whole.Deleted, part.Deleted...)
		whole = part
	}
}

// A problemKind classifies the failures of fetchPolicies by what an operator must do about them. The later kinds say more.
type problemKind int

const (
	noProblem problemKind = iota
	// noNode means that no node can be reached, and noService that the nodes cannot serve at the moment.
	noNode
	noService
	wrongService
	wrongCluster
	wrongCredential
	wrongRole
)

func kindOf(err error) problemKind {
	switch code := status.Code(err); {
	case code == codes.Unauthenticated, isRefusedCertificate(err):
		return wrongCredential
	case code == codes.PermissionDenied:
		return wrongRole
	case code == codes.Unimplemented:
		return wrongService
	case reason.Of(err) == reason.OtherCluster:
		return wrongCluster
	case reason.Of(err) != "":
		return noService
	}
	return noNode
}

// isRefusedCertificate reports whether a node has ended a TLS handshake with an alert about the edge's certificate, as it does for a
// revoked or an expired one. gRPC keeps only the text of that error.
func isRefusedCertificate(err error) bool {
	_, alert, isAlert := strings.Cut(err.Error(), "remote error: tls: ")
	return isAlert && reason.Of(err) == "" && strings.Contains(alert, "certificate")
}

// reportProblem makes err, the failure of fetchPolicies, the reason why the process is not ready, unless it is an outage that the
// process can bridge with the policies that it has. It logs a problem once, and returns the kind that it has logged last.
func (c *Cluster) reportProblem(ctx context.Context, err error, reported problemKind) problemKind {
	kind := kindOf(err)
	isOutage := kind == noNode || kind == noService
	// An outage does not replace a report that has come from a node. The reason would otherwise alternate while one node is down.
	keepsReason, staysReady := isOutage && reported > kind, isOutage && c.IsServing()
	if kind == reported || keepsReason || staysReady {
		return reported
	}
	problem, level := c.explain(ctx, kind, err), slog.LevelError
	if kind == noService {
		level = slog.LevelWarn
	}
	if ctx.Err() == nil {
		c.policies.problem.Store(&problem)
		c.cfg.Log.Log(ctx, level, "the edge is not ready, and keeps trying", "reason", problem)
	}
	return kind
}

// explain returns the reason for an operator why the process is not ready after err, which has the given kind.
func (c *Cluster) explain(ctx context.Context, kind problemKind, err error) error {
	addresses, message := strings.Join(c.cfg.SDK.Addresses, ", "), status.Convert(err).Message()
	const advice = "give the edge a token or a certificate with the role edge, as with --token-file or TKCOORD_TOKEN"
	switch kind {
	case noNode:
		if c.cfg.ExplainUnreachable != nil {
			if cause := c.cfg.ExplainUnreachable(ctx); cause != nil {
				return fmt.Errorf("it cannot reach the cluster: %w", cause)
			}
		}
		return fmt.Errorf("it cannot reach the cluster at %s: %s", addresses, message)
	case noService:
		return fmt.Errorf("the cluster at %s cannot serve it yet: %s", addresses, message)
	case wrongService:
		return fmt.Errorf("%s is not the gRPC port of a node, which is usually 7700: %s", addresses, message)
	case wrongCluster:
		return fmt.Errorf("another cluster than before responds at %s: correct the addresses, or restart the edge if you have "+
			"replaced the cluster", addresses)
	case wrongCredential:
		message, _, _ = strings.Cut(message, "; ") // The node's advice is about headers.
		return fmt.Errorf("the cluster refuses its credential (%s): %s", message, advice)
	}
	return fmt.Errorf("its credential has the wrong role (%s): %s", message, advice)
}
