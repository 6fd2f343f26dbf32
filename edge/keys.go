package edge

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// Keys reads and changes the limits and the counts of single keys. Get one from [Edge.Keys] or
// [OpenKeys]. It is safe for concurrent use. docs/developers/keys.md describes the operations, and the roles that
// they need.
//
// A key has the same name here as in a [Limiter], so a program that passes a [Pseudonym] to its
// limiters must pass the same pseudonym here.
//
// Each method is one call to the cluster, which it retries for up to Config.UnavailableAfter. A change
// takes effect once, however often it is retried. If the error matches [ErrUnavailable] or
// [ErrClosed], or is the error of ctx, the change may or may not have been made. After [ErrInvalid],
// [ErrUnknownPolicy], [ErrUnsupported], [ErrExhausted] or [ErrRefused], nothing has changed.
//
// A change of a key that is delegated to a region waits for that region. If the region does not answer,
// Reset, Refund and RevokeTopUp fail with [ErrRefused]. The other changes succeed, and
// apply there when its link returns; [KeyHome.LacksChange] is true until then.
type Keys struct {
	cfg   *Config
	nodes *nodePool
	// edge is nil if OpenKeys has returned the value.
	edge *Edge
	plan string
	// takesStoredNames is set by WithStoredNames.
	takesStoredNames bool
}

// Keys returns the key operations over the edge's connections. A change that is made through them
// applies to the edge's next request for the key, even if the edge has cached a denial.
func (e *Edge) Keys() *Keys { return &Keys{cfg: &e.cfg, nodes: e.nodes, edge: e} }

// OpenKeys returns the key operations for a program that needs no edge, such as a billing system with
// the role support. It uses the addresses, credentials and timeouts of cfg, and connects on first use.
// It fails if cfg is invalid or a file that cfg names cannot be loaded. The caller must call
// [Keys.Close].
func OpenKeys(cfg Config) (*Keys, error) {
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, fmt.Errorf("open keys: %w", err)
	}
	nodes, err := newNodePool(cfg)
	if err != nil {
		return nil, fmt.Errorf("open keys: %w", err)
	}
	return &Keys{cfg: &cfg, nodes: nodes}, nil
}

// Close closes the connections that [OpenKeys] has opened. It does nothing for the Keys of an edge.
func (k *Keys) Close() error {
	if k.edge != nil {
		return nil
	}
	return k.nodes.close()
}

// WithPlan returns the operations for keys whose requests name the given plan. The plan determines the
// limit that a [KeyStatus] reports, unless the key's record sets one.
func (k *Keys) WithPlan(plan string) *Keys {
	with := *k
	with.plan = plan
	return &with
}

// WithStoredNames returns the operations for keys that are named as in [KeyStatus.Key] or in an [Event], where a long key is
// shortened. Without it, a shortened name is an ordinary key that differs from the long one. Never pass a name that one of your
// users can choose to the result.
func (k *Keys) WithStoredNames() *Keys {
	with := *k
	with.takesStoredNames = true
	return &with
}

// sentKey returns the fields key and shortened of a request for the named key.
func (k *Keys) sentKey(name string) (key string, shortened bool) {
	if k.takesStoredNames {
		return validName(name), true
	}
	return sentKey(name)
}

// Get describes a key, which need not have been used. It charges nothing.
func (k *Keys) Get(ctx context.Context, policy, key string) (KeyStatus, error) {
	req := &tkcoordv1.GetKeyRequest{Policy: policy, Plan: k.plan}
	req.Key, req.Shortened = k.sentKey(key)
	res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.GetKey)
	return keyStatusFromProto(res.GetStatus()), err
}

// LookUp describes a key under each policy that counts keys and that the caller may use, sorted by policy. The
// statuses have no Holders, and [Keys.WithPlan] does not affect them. If some policies cannot be read, as in a
// region without its root, LookUp returns the other statuses and an error that matches [ErrUnavailable].
func (k *Keys) LookUp(ctx context.Context, key string) (statuses []KeyStatus, unread error) {
	req := &tkcoordv1.LookUpKeyRequest{}
	req.Key, req.Shortened = k.sentKey(key)
	send := func(ctx context.Context) (*tkcoordv1.LookUpKeyResponse, error) {
		return callService(ctx, k.nodes, req, tkcoordv1.NewKeysClient, tkcoordv1.KeysClient.LookUpKey)
	}
	for {
		res, err := retryCall(ctx, k.cfg, max(k.cfg.AttemptTimeout, keyTimeout), send)
		if err != nil {
			return statuses, err
		}
		for _, s := range res.Statuses {
			statuses = append(statuses, keyStatusFromProto(s))
		}
		for _, u := range res.Unread {
			unread = errors.Join(unread, fmt.Errorf("policy %q: %s: %w", u.Policy, u.Error, ErrUnavailable))
		}
		if res.NextPageToken == "" {
			return statuses, unread
		}
		req.PageToken = res.NextPageToken
	}
}

// List iterates over the keys of a policy that q selects, and fetches them in pages. An error ends the
// iteration. The statuses have no Holders and no Explanation. A list of [KeysWithPrevious] whose usage may be too low
// ends with an [*IncompleteError].
func (k *Keys) List(ctx context.Context, policy string, q KeyQuery) iter.Seq2[KeyStatus, error] {
	return func(yield func(KeyStatus, error) bool) {
		var incomplete []*tkcoordv1.Incomplete
		fetch := func(token string) ([]*tkcoordv1.KeyStatus, string, error) {
			req := &tkcoordv1.ListKeysRequest{
				Policy: policy, Prefix: q.Prefix, Plan: q.Plan, Selection: tkcoordv1.KeySelection(q.Select), PageToken: token,
			}
			res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.ListKeys)
			incomplete = tkcoordv1.MergeIncomplete(incomplete, res.GetIncomplete())
			return res.GetKeys(), res.GetNextPageToken(), err
		}
		for s, err := range iteratePages(keyStatusFromProto, fetch) {
			if !yield(s, err) || err != nil {
				return
			}
		}
		if q.Select == KeysWithPrevious && len(incomplete) > 0 {
			yield(KeyStatus{}, newIncompleteError(incomplete))
		}
	}
}

// iteratePages yields the converted elements of all pages of a list, until fetch fails or returns no token for a next page.
func iteratePages[W, T any](convert func(W) T, fetch func(token string) (page []W, next string, err error)) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for token := ""; ; {
			page, next, err := fetch(token)
			if err != nil {
				yield(*new(T), err)
				return
			}
			for _, w := range page {
				if !yield(convert(w), nil) {
					return
				}
			}
			if next == "" {
				return
			}
			token = next
		}
	}
}

// Set changes the fields of a key's record that are not zero in r; see [KeyChange]. The key keeps its
// count.
func (k *Keys) Set(ctx context.Context, policy, key string, r KeyRecord) error {
	return k.setKey(ctx, policy, (&KeyChange{Key: key, Record: r}).toProto())
}

// Unset removes the plan and the exceptions of a key. The key keeps its block, its billing period and its count.
func (k *Keys) Unset(ctx context.Context, policy, key string) error {
	return k.setKey(ctx, policy, &tkcoordv1.KeyChange{Key: key, Unset: true})
}

// Apply makes 1 to 1,000 changes in order, either all of them or none. policy is that of the changes which name
// none, and may otherwise be empty.
func (k *Keys) Apply(ctx context.Context, policy string, changes ...KeyChange) (KeysChanged, error) {
	all := make([]*tkcoordv1.KeyChange, len(changes))
	for i := range changes {
		all[i] = changes[i].toProto()
	}
	res, err := k.setKeys(ctx, policy, all...)
	result := KeysChanged{Changed: int(res.GetChanged())}
	for _, x := range res.GetIgnored() {
		result.Ignored = append(result.Ignored, IgnoredChange{int(x.Index), x.Fields, timeOfMillis(x.LatestEventTimeMs)})
	}
	return result, err
}

// Block denies all requests of a key with the reason BLOCKED, for the duration d on the cluster's clock
// or, if d is 0, until [Keys.Unblock]. A longer block stays, and so does the rest of the key's record.
func (k *Keys) Block(ctx context.Context, policy, key string, d time.Duration) error {
	if d < 0 {
		return fmt.Errorf("a block of %v, want 0 or a positive duration: %w", d, ErrInvalid)
	}
	ms := d.Milliseconds()
	if d%time.Millisecond != 0 {
		ms++
	}
	return k.setKey(ctx, policy, &tkcoordv1.KeyChange{Key: key, Record: &tkcoordv1.KeyRecord{Blocked: true}, BlockForMs: ms})
}

// Unblock lifts the block in a key's record, a pause, and a block that the policy has imposed with blockFor.
func (k *Keys) Unblock(ctx context.Context, policy, key string) error {
	return k.setKey(ctx, policy, &tkcoordv1.KeyChange{Key: key, Unblock: true})
}

func (k *Keys) setKey(ctx context.Context, policy string, c *tkcoordv1.KeyChange) error {
	_, err := k.setKeys(ctx, policy, c)
	return err
}

// setKeys makes changes, whose keys are those that the caller has named.
func (k *Keys) setKeys(ctx context.Context, policy string, changes ...*tkcoordv1.KeyChange) (*tkcoordv1.SetKeysResponse, error) {
	req := &tkcoordv1.SetKeysRequest{Policy: policy, Changes: changes, IdempotencyKey: rand.Text()}
	for _, c := range changes { // A record does not depend on patterns, and 1,000 whole keys could exceed the size of a request.
		c.Key = escrow.StoredKey(k.sentKey(c.Key))
		c.Shortened = escrow.IsShortened(c.Key)
		if err := cmp.Or(checkPolicyName(req.PolicyOf(c)), checkReferenceOf(c)); err != nil {
			return nil, err
		}
	}
	res, err := callKeys(ctx, k, req.Policies()[0], req, tkcoordv1.KeysClient.SetKeys)
	for _, c := range changes {
		k.noteChange(req.PolicyOf(c), c.Key)
	}
	return res, err
}

// Reset gives a key its whole limit again, for example after a successful login. It fails with
// ErrUnsupported under a prepaid balance. For a caller with the role client or edge, Reset and Refund fail with
// ErrRefused unless the policy has applicationRefunds.
func (k *Keys) Reset(ctx context.Context, policy, key string) error {
	req := &tkcoordv1.ResetKeyRequest{Policy: policy, Plan: k.plan, IdempotencyKey: rand.Text()}
	req.Key, req.Shortened = k.sentKey(key)
	_, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.ResetKey)
	k.noteChange(policy, escrow.StoredKey(req.Key, req.Shortened))
	return err
}

// noteChange makes the edge, if there is one, forget its cached denial of a key that may have changed.
func (k *Keys) noteChange(policy, name string) {
	if k.edge == nil {
		return
	}
	k.edge.mu.Lock()
	defer k.edge.mu.Unlock()
	k.edge.applyKeyChange(policy, name)
}

const (
	// maxKeyRetryTime bounds the retries of a key operation, so that they end while the cluster still
	// remembers the operation's idempotency key.
	maxKeyRetryTime = 30 * time.Second
	// keyTimeout is the minimum timeout of one attempt, in which a reset may have to wait for a recall.
	keyTimeout = 2 * time.Second
	// listTimeout is the minimum timeout of one attempt to list a page, which scans all keys.
	listTimeout = 15 * time.Second
)

// callKeys sends req with the RPC method call, and retries it at other nodes.
func callKeys[Q, R any](
	ctx context.Context, k *Keys, policy string, req Q, call func(tkcoordv1.KeysClient, context.Context, Q, ...grpc.CallOption) (R, error),
) (none R, _ error) {
	if err := cmp.Or(checkPolicyName(policy), checkReferenceOf(req)); err != nil {
		return none, err
	}
	timeout := max(k.cfg.AttemptTimeout, keyTimeout)
	if _, isList := any(req).(interface{ GetPageToken() string }); isList {
		timeout = max(timeout, listTimeout)
	}
	res, err := retryCall(ctx, k.cfg, timeout, func(ctx context.Context) (R, error) {
		return callService(ctx, k.nodes, req, tkcoordv1.NewKeysClient, call)
	})
	if changed, ok := any(res).(interface{ GetWarnings() []string }); ok {
		for _, warning := range changed.GetWarnings() {
			k.cfg.Logger.Warn("a change of a key may have no effect", "policy", policy, "reason", warning)
		}
	}
	return res, err
}

// retryCall calls send, which must be safe to repeat, until it succeeds or fails for good, or has been
// failing for Config.UnavailableAfter. Each attempt has the given timeout.
func retryCall[R any](ctx context.Context, cfg *Config, timeout time.Duration, send func(context.Context) (R, error)) (none R, _ error) {
	retryUntil := time.Now().Add(min(cfg.UnavailableAfter, maxKeyRetryTime))
	for {
		attempt, cancel := attemptContext(ctx, timeout)
		res, err := send(attempt)
		cancel()
		if err == nil {
			return res, nil
		}
		if ctx.Err() != nil {
			return none, context.Cause(ctx)
		}
		if f := newFailure(err); !f.retryable || !time.Now().Before(retryUntil) {
			return none, f.err
		}
		select {
		case <-time.After(retryDelay(err, maxRetryJitter)):
		case <-ctx.Done():
			return none, context.Cause(ctx)
		}
	}
}
