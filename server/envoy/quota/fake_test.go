package quota

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"google.golang.org/protobuf/types/known/durationpb"
)

// A fakeEnvoy models how Envoy 1.40 handles one bucket, including its deviations from the RLQS
// specification. It is guarded by world.mu. Whenever an event occurs, it generates the requests for
// the time since the previous event.
type fakeEnvoy struct {
	*world
	node  int
	id    *envoyv1.BucketId
	open  bool          // allow requests while there is no assignment
	delay time.Duration // one-way delay of its messages
	link  *link

	random  *rand.Rand
	rate    float64 // requests per second
	request time.Time

	exists          bool // whether the bucket exists
	ticking         bool
	allowed, denied uint64
	reported        time.Time

	size, tokens uint32 // 0 under a blanket rule
	expires      time.Time
	sent         time.Time // when the node sent the tokens
	late         bool
	admitted     int
}

func (e *fakeEnvoy) setRate(rate float64) {
	e.advance()
	e.rate, e.request = rate, time.Now()
	if rate > 0 && !e.exists { // the first request
		e.exists, e.reported = true, time.Now()
		e.advance()
		if e.ticking {
			e.report()
		} else {
			e.tick()
		}
	}
}

func (e *fakeEnvoy) advance() {
	for ; e.rate > 0 && !e.request.After(time.Now()); e.request = e.request.Add(time.Duration(e.random.ExpFloat64() / e.rate * 1e9)) {
		w := e.windowAt(e.request)
		w.offered++
		switch assigned := e.request.Before(e.expires); {
		case assigned && e.tokens > 0:
			e.tokens--
			from := e.windowAt(e.sent)
			from.spent++
			if from != w && !e.late {
				from.spentLate++
			}
		case assigned || !e.open:
			e.denied++
			continue
		}
		e.allowed++
		e.admitted++
		w.admitted++
	}
}

// tick sends a usage report every five seconds. A broken stream is reopened only at a tick.
func (e *fakeEnvoy) tick() {
	e.ticking = true
	if e.link == nil || e.link.ctx.Err() != nil {
		e.link = e.nodes[e.node].connect(e)
	}
	e.report()
	e.after(5*time.Second+time.Millisecond, e.tick)
}

func (e *fakeEnvoy) report() {
	e.advance()
	m, l := &envoyv1.UsageReports{Domain: "edge"}, e.link
	if e.exists {
		m.BucketQuotaUsages = []*envoyv1.Usage{{
			BucketId: e.id, TimeElapsed: durationpb.New(time.Since(e.reported).Truncate(time.Second)), NumRequestsAllowed: e.allowed,
			NumRequestsDenied: e.denied,
		}}
	}
	e.allowed, e.denied, e.reported = 0, 0, time.Now()
	l.carry(&l.up, func() { l.reports <- m })
}

func (e *fakeEnvoy) apply(a *envoyv1.Action, sent time.Time) {
	e.advance()
	if !e.exists {
		return
	}
	if a.AbandonAction != nil {
		e.exists, e.allowed, e.denied, e.expires = false, 0, 0, time.Time{}
		return
	}
	q := a.QuotaAssignmentAction
	b := q.RateLimitStrategy.TokenBucket
	switch {
	case b == nil && q.RateLimitStrategy.BlanketRule != envoyv1.BlanketRule_BLANKET_RULE_DENY_ALL,
		b != nil && (b.MaxTokens == 0 || b.FillInterval.GetSeconds() < 1000*int64(b.TokensPerFill.GetValue())):
		e.t.Errorf("a strategy that does not limit: %v", q)
	case b == nil:
		e.tokens = 0
	case e.size > 0 && time.Now().Before(e.expires): // A new token bucket inherits the fill level of the old one.
		e.tokens = uint32(uint64(b.MaxTokens) * uint64(e.tokens) / uint64(e.size))
	default:
		e.tokens = b.MaxTokens
	}
	const slowSecond = time.Second + 500*time.Microsecond
	e.size, e.expires = b.GetMaxTokens(), time.Now().Add(time.Duration(q.AssignmentTimeToLive.GetSeconds())*slowSecond)
	e.sent, e.late = sent, time.Since(sent) > DefaultConfig().DeliveryDelay
}

// A link is a fake RLQS stream. It preserves the order of messages, and loses the messages in
// flight when it is cut.
type link struct {
	envoy    *fakeEnvoy
	ctx      context.Context
	cut      context.CancelFunc
	reports  chan *envoyv1.UsageReports
	up, down time.Time // when the latest message in each direction arrives
}

func (l *link) carry(newest *time.Time, arrive func()) {
	wait := max(l.envoy.delay, time.Until(*newest)+time.Nanosecond)
	*newest = time.Now().Add(wait)
	l.envoy.after(wait, func() {
		if l.ctx.Err() == nil {
			arrive()
		}
	})
}

func (l *link) Recv() (*envoyv1.UsageReports, error) {
	select {
	case m := <-l.reports:
		return m, nil
	case <-l.ctx.Done():
		return nil, l.ctx.Err()
	}
}

func (l *link) Send(m *envoyv1.QuotaResponse) error {
	e, sent := l.envoy, time.Now()
	e.do(func() {
		e.messages++
		for _, a := range m.BucketAction {
			e.windowAt(sent).assigned += int(a.GetQuotaAssignmentAction().GetRateLimitStrategy().GetTokenBucket().GetMaxTokens())
		}
		l.carry(&l.down, func() {
			for _, a := range m.BucketAction {
				e.apply(a, sent)
			}
		})
	})
	return l.ctx.Err()
}
