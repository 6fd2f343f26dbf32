package fakecluster

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

var (
	errNoLeader     = wire.Error(codes.Unavailable, "no leader", reason.NotLeader, nil)
	errResponseLost = wire.Error(codes.Unknown, "leadership was lost", reason.OutcomeUnknown, nil)
)

// SetLatency sets how long each request and each response takes to arrive. The default is zero.
func (c *Cluster) SetLatency(oneWay time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latency = oneWay
}

// SetFailure makes every request that arrives from now on fail with err, without being executed.
// A nil error ends the failure.
func (c *Cluster) SetFailure(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failure = err
}

// LoseLeader leaves the cluster without a leader for the duration d. Requests that arrive meanwhile
// fail, and responses that are in flight are lost.
func (c *Cluster) LoseLeader(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leaderlessUntil = time.Now().Add(d)
}

// delayMessage waits for one message to arrive, and returns the cluster's condition at that time.
func (c *Cluster) delayMessage() (leaderless bool, failure error) {
	c.mu.Lock()
	latency := c.latency
	c.mu.Unlock()
	time.Sleep(latency)
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Now().Before(c.leaderlessUntil), c.failure
}

// roundTrip runs handle as the leader would for a remote caller, subject to the latency and the
// injected failures. It converts the error of handle to a status error.
func roundTrip[Response any](ctx context.Context, c *Cluster, handle func() (Response, error)) (Response, error) {
	var none Response
	leaderless, failure := c.delayMessage()
	switch {
	case ctx.Err() != nil:
		return none, status.FromContextError(ctx.Err()).Err()
	case failure != nil:
		return none, failure
	case leaderless:
		return none, errNoLeader
	}
	res, err := handle()
	if leaderless, _ := c.delayMessage(); leaderless {
		return none, errResponseLost
	}
	if err != nil {
		return none, Status(err)
	}
	return res, nil
}

// Status converts a non-nil error of the state machine to the status error that a node returns.
func Status(err error) error {
	if s := wire.MachineErrors.Status(err, ""); s != nil {
		return s
	}
	return status.Error(codes.Internal, err.Error())
}

// EncodeStatus encodes a status error for a response of Edge.Decide.
func EncodeStatus(err error) []byte {
	encoded, _ := proto.Marshal(status.Convert(err).Proto()) // The messages of tests are valid UTF-8.
	return encoded
}
