package httpapi

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/server/service"
)

const (
	// ticketLen is the length of AcquireRequest.ticket in bytes.
	ticketLen = 16
	// sharedTicketTTL is the TTL in ms of a waiting ticket that is derived from an idempotency key.
	// Such a ticket is not released when a request gives up, because a concurrent retry may just
	// have been told that it holds the permits. It must therefore expire soon.
	sharedTicketTTL = 2000
	// leaderWait is how long a call for a ticket is retried, every leaderRetry, while no leader
	// accepts it. Edges do that themselves, so package service makes only one attempt.
	leaderWait, leaderRetry = 3 * time.Second, 100 * time.Millisecond
	// attemptTimeout bounds one attempt of such a call, apart from the wait that the call requests.
	attemptTimeout = 4 * time.Second
)

// An AcquireRequest asks for permits.
type AcquireRequest struct {
	Policy  string `json:"policy" minLength:"1" example:"deploy" doc:"A policy with a concurrency limit. A lock has the limit 1."`
	Key     string `json:"key,omitempty" doc:"Only for a policy that has a limit for each key (perKey)."`
	Permits int64  `json:"permits,omitempty" minimum:"1" maximum:"1000000" default:"1" null:"refuse" doc:"How many permits to take."`
	TTLMs   int64  `json:"ttl_ms,omitempty" minimum:"1000" maximum:"30000" default:"10000" doc:"How long the permits last unless renewed."`
	WaitMs  int64  `json:"wait_ms,omitempty" minimum:"0" maximum:"300000" doc:"How long to wait in the queue."`
	Holder  string `json:"holder,omitempty" maxLength:"128" doc:"A name for the caller, which other callers see."`
}

// A ReleaseRequest names permits that the caller holds.
type ReleaseRequest struct {
	ID string `json:"id" minLength:"1" doc:"The id from the response that granted the permits."`
}

// A WithdrawRequest names an acquisition that the caller has given up, and whose response it may not have received.
type WithdrawRequest struct {
	Policy         string `json:"policy" minLength:"1" example:"deploy" doc:"The policy of the acquisition."`
	IdempotencyKey string `json:"idempotency_key" minLength:"1" maxLength:"64" doc:"The Idempotency-Key of the acquisition."`
}

// A RenewRequest extends permits.
type RenewRequest struct {
	ReleaseRequest
	TTLMs int64 `json:"ttl_ms,omitempty" minimum:"1000" maximum:"30000" doc:"The default is the ttl_ms of the acquisition."`
}

// A Permit is the answer to a request for permits, or to a renewal.
type Permit struct {
	Acquired     bool   `json:"acquired" doc:"True if the caller holds the permits. After false from a renewal, others may hold them."`
	Reason       string `json:"reason" enum:"NONE,LIMIT,BLOCKED,EXPIRED,REVOKED" doc:"NONE, or why the permits were refused or are lost."`
	ID           string `json:"id,omitempty" doc:"Names the permits in a renewal or a release, at any node."`
	FencingToken uint64 `json:"fencing_token,omitempty" doc:"Larger than the tokens of all earlier permits."`
	TTLMs        int64  `json:"ttl_ms" doc:"The permits are safe to use until waited_ms + ttl_ms after the caller sent its request."`
	WaitedMs     int64  `json:"waited_ms" doc:"How long the request waited before its ttl_ms began."`
	Holder       string `json:"holder,omitempty" doc:"If the permits were not acquired, one caller that holds permits."`
	Ahead        int64  `json:"ahead,omitempty" doc:"If the permits were not acquired, the number of callers that waited ahead."`
}

// Released is the answer to a release.
type Released struct {
	Released bool `json:"released" doc:"Always true: the caller no longer holds the permits, whether or not they had expired."`
}

func (s *Server) addPermits(api *router) {
	const tag, acquire = "Permits and locks", tkcoordv1.Edge_Acquire_FullMethodName
	register(api, operation{
		method: http.MethodPost, path: "/v1/permits/acquire", id: "acquire-permits", tag: tag, rpc: acquire,
		summary:     "Acquire permits or a lock",
		description: "Callers are served first come, first served. A request that gets no permits has the status 429.",
		mayDeny:     true,
	}, s.acquire)
	register(api, operation{
		method: http.MethodPost, path: "/v1/permits/renew", id: "renew-permits", tag: tag, rpc: acquire,
		summary: "Extend permits that have not expired", description: "It is safe to retry.",
	}, renew)
	register(api, operation{
		method: http.MethodPost, path: "/v1/permits/release", id: "release-permits", tag: tag,
		rpc: tkcoordv1.Edge_ReleaseTicket_FullMethodName, summary: "Release permits", description: "It is safe to retry.",
	}, release)
	register(api, operation{
		method: http.MethodPost, path: "/v1/permits/withdraw", id: "withdraw-acquisition", tag: tag,
		rpc: tkcoordv1.Edge_ReleaseTicket_FullMethodName, summary: "Withdraw the acquisition with an idempotency key",
		description: "The acquisition leaves the queue, or releases its permits. It is safe to retry.",
	}, withdraw)
}

func (s *Server) acquire(ctx context.Context, in *change[AcquireRequest]) (*admissionResponse[Permit], error) {
	idempotencyKey, err := requestIn(ctx).IdempotencyKey()
	if err != nil {
		return nil, err
	}
	b := &in.body
	req := &tkcoordv1.AcquireRequest{
		Policy: b.Policy, Key: b.Key, N: b.Permits, TtlMs: b.TTLMs, Wait: b.WaitMs > 0, EdgeId: b.Holder,
		Ticket: newTicket(b.Policy, idempotencyKey),
	}
	if idempotencyKey != "" && req.Wait {
		req.TtlMs = min(req.TtlMs, sharedTicketTTL)
	}
	permit, queued, err := s.awaitPermits(ctx, req, b)
	isTicketUnused := queued || ctx.Err() != nil // A caller that has disconnected does not get its permits.
	if isTicketUnused && idempotencyKey == "" {
		// Nobody else knows the ticket. If the release fails, the ticket expires.
		_ = releaseTicket(context.WithoutCancel(ctx), req.Ticket)
	}
	if err != nil {
		return nil, err
	}
	return &admissionResponse[Permit]{Body: permit, isAdmitted: permit.Acquired}, nil
}

// newTicket returns a random ticket, or the same ticket for all requests with one idempotency key.
func newTicket(policy, idempotencyKey string) []byte {
	if idempotencyKey == "" {
		idempotencyKey = rand.Text()
	}
	sum := sha256.Sum256([]byte(idempotencyKey + "\x00" + policy))
	return sum[:ticketLen]
}

// awaitPermits repeats req until it gets the permits with the TTL that b requests, or until b's
// wait is over. queued is true if the ticket may exist although the caller does not get the
// permits.
func (s *Server) awaitPermits(ctx context.Context, req *tkcoordv1.AcquireRequest, b *AcquireRequest) (_ Permit, queued bool, _ error) {
	begin := time.Now()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if req.Wait {
		defer context.AfterFunc(s.draining, cancel)()
	}
	for {
		waited := time.Since(begin).Milliseconds()
		req.WaitMs = min(max(0, b.WaitMs-waited), req.TtlMs/2)
		res, err := callForTicket(ctx, (*service.Edges).Acquire, req, req.WaitMs)
		switch {
		case err != nil && s.draining.Err() != nil:
			return Permit{}, true, status.Error(codes.Unavailable, "this node is shutting down: repeat the request at another node")
		case err != nil:
			// A request that exceeds the bound on waiters is refused after its ticket has joined the queue.
			mayHaveJoined := req.Wait && status.Code(err) == codes.ResourceExhausted
			return Permit{}, queued || mayHaveJoined, err
		case res.Token != 0 && req.TtlMs < b.TTLMs:
			req.Token, req.TtlMs = res.Token, b.TTLMs
		case res.Token == 0 && refusalOf(req, res) == "EXPIRED":
			return Permit{}, false, status.Error(codes.Unavailable, "the permits expired before they were handed over: repeat the request")
		case !isWaiting(res) || req.WaitMs == 0:
			permit, err := permitOf(req, res)
			permit.WaitedMs = waited
			return permit, isWaiting(res), err
		}
		queued = true
	}
}

// isWaiting reports whether the ticket is in the queue: it exists, but has no permits.
func isWaiting(res *tkcoordv1.AcquireResponse) bool { return res.Token == 0 && res.TtlMs > 0 }

// permitOf converts the response to req. The ID of the permits is the request that renews them, so that no
// node has to remember it.
func permitOf(req *tkcoordv1.AcquireRequest, res *tkcoordv1.AcquireResponse) (Permit, error) {
	if res.Token == 0 {
		return Permit{Reason: refusalOf(req, res), Holder: res.Holder, Ahead: res.Ahead}, nil
	}
	key := escrow.StoredKey(req.Key, req.Shortened)
	id, err := proto.Marshal(&tkcoordv1.AcquireRequest{
		Policy: req.Policy, Key: key, Shortened: escrow.IsShortened(key), Ticket: req.Ticket, N: req.N, Token: res.Token, TtlMs: req.TtlMs,
	})
	rates := clock.Rates{Drift: clock.PPM(res.DriftPpm), Slew: clock.PPM(res.SlewPpm)}
	return Permit{
		Acquired: true, Reason: "NONE", ID: base64.RawURLEncoding.EncodeToString(id), FencingToken: res.Token,
		TTLMs: int64(rates.Usable(clock.Millis(res.TtlMs)) / clock.NanosPerMilli),
	}, err
}

// refusalOf returns the Permit.Reason of a response without permits.
func refusalOf(req *tkcoordv1.AcquireRequest, res *tkcoordv1.AcquireResponse) string {
	switch {
	case res.Blocked:
		return "BLOCKED"
	case res.Revoked:
		return "REVOKED"
	case req.Token != 0:
		return "EXPIRED"
	}
	return "LIMIT"
}

// parsePermitID returns the request that renews the permits with an ID.
func parsePermitID(id string) (*tkcoordv1.AcquireRequest, error) {
	var r tkcoordv1.AcquireRequest
	encoded, err := base64.RawURLEncoding.DecodeString(id)
	isDecoded := err == nil && proto.Unmarshal(encoded, &r) == nil
	namesPermits := r.Token != 0 && len(r.Ticket) == ticketLen // Without a token, a renewal would acquire new permits.
	if !isDecoded || !namesPermits {
		return nil, invalidf("id: got %.32q, want the id from a response of /v1/permits/acquire", id)
	}
	return &tkcoordv1.AcquireRequest{
		Policy: r.Policy, Key: r.Key, Shortened: r.Shortened, Ticket: r.Ticket, N: r.N, Token: r.Token, TtlMs: r.TtlMs,
	}, nil
}

func renew(ctx context.Context, in *request[RenewRequest]) (*response[Permit], error) {
	req, err := parsePermitID(in.body.ID)
	if err != nil {
		return nil, err
	}
	if in.body.TTLMs != 0 {
		req.TtlMs = in.body.TTLMs
	}
	res, err := callForTicket(ctx, (*service.Edges).Acquire, req, 0)
	if err != nil {
		return nil, err
	}
	permit, err := permitOf(req, res)
	if permit.Acquired {
		permit.ID = in.body.ID
	}
	return &response[Permit]{permit}, err
}

func release(ctx context.Context, in *request[ReleaseRequest]) (*response[Released], error) {
	req, err := parsePermitID(in.body.ID)
	if err != nil {
		return nil, err
	}
	return &response[Released]{Released{true}}, releaseTicket(ctx, req.Ticket)
}

func withdraw(ctx context.Context, in *request[WithdrawRequest]) (*response[Released], error) {
	return &response[Released]{Released{true}}, releaseTicket(ctx, newTicket(in.body.Policy, in.body.IdempotencyKey))
}

func releaseTicket(ctx context.Context, ticket []byte) error {
	req := &tkcoordv1.ReleaseTicketRequest{Ticket: ticket}
	_, err := callForTicket(ctx, (*service.Edges).ReleaseTicket, req, 0)
	return err
}

// callForTicket is like call, but retries during an election. The node may delay each response by waitMs.
func callForTicket[Q, R proto.Message](
	ctx context.Context, method func(*service.Edges, context.Context, Q) (R, error), req Q, waitMs int64,
) (none R, _ error) {
	giveUp := time.Now().Add(leaderWait)
	for {
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout+time.Duration(waitMs)*time.Millisecond)
		res, err := call(attempt, edgesOf, method, req)
		cancel()
		// A call for a ticket takes effect only once, so an unknown outcome may be retried too.
		isRetryable := status.Code(err) == codes.Unavailable || status.Code(err) == codes.Unknown
		if !isRetryable || time.Now().After(giveUp) {
			return res, err
		}
		select {
		case <-time.After(leaderRetry):
		case <-ctx.Done():
			return none, err
		}
	}
}
