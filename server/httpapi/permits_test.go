package httpapi_test

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const (
	tryLock  = `{"policy": "deploy", "holder": "job"}`
	waitLock = `{"policy": "deploy", "wait_ms": 60000, "ttl_ms": 30000}`
)

func (c client) acquire(body string) reply { return c.post("/v1/permits/acquire", body) }

// acquireLater starts a request for permits, and gives it a second to join the queue.
func (c client) acquireLater(body string) <-chan reply {
	done := make(chan reply, 1)
	go func() { done <- c.acquire(body) }()
	time.Sleep(time.Second)
	return done
}

func (c client) renew(permit reply) reply {
	return c.post("/v1/permits/renew", `{"id": `+permit.field("id")+`}`)
}

func (c client) release(permit reply) {
	c.t.Helper()
	c.post("/v1/permits/release", `{"id": `+permit.field("id")+`}`).want(200)
}

func number(r reply, field string) int64 {
	n, _ := strconv.ParseInt(r.field(field), 10, 64) // An absent field is 0.
	return n
}

func TestLocks(t *testing.T) {
	run(t, func(c client) {
		first := c.acquire(tryLock).want(200, "acquired=true")
		if ttl := number(first, "ttl_ms"); ttl < 9900 || ttl > 9990 {
			t.Errorf("ttl_ms is %d, want 10 s less the margin for clock drift", ttl)
		}
		c.acquire(tryLock).wantDenied("acquired=false", `holder="job"`, "id=")

		// Requests that time out or disconnect leave the queue.
		c.acquire(`{"policy": "deploy", "wait_ms": 2000}`).wantDenied("acquired=false")
		impatient := c
		var cancel context.CancelFunc
		impatient.ctx, cancel = context.WithTimeout(c.ctx, time.Second)
		defer cancel()
		impatient.acquire(waitLock)
		waiting := c.acquireLater(waitLock)

		// The lock and the queue survive a failover.
		c.cluster.Leader().Kill()
		c.renew(first).want(200, "acquired=true", "fencing_token="+first.field("fencing_token"))
		c.release(first)
		released := time.Now()
		second := (<-waiting).want(200, "acquired=true")
		if time.Since(released) > time.Second || number(second, "fencing_token") <= number(first, "fencing_token") {
			t.Errorf("%v after the release of %s, the next caller got %s", time.Since(released), first.text, second.text)
		}
		c.renew(first).want(200, "acquired=false")

		// A wait may outlast the timeout for reading a request.
		successor := c.acquire(waitLock).want(200, "acquired=true")
		if waited := number(successor, "waited_ms"); waited < 29_000 || waited > 31_000 {
			t.Errorf("waited_ms is %d, want the TTL of the previous holder", waited)
		}
		c.renew(second).want(200, "acquired=false")
		c.release(successor)

		// A retry gets the same permits, with their whole TTL.
		retry := c.with("Idempotency-Key: job-7")
		third := retry.acquire(waitLock).want(200, "acquired=true")
		time.Sleep(20 * time.Second)
		retry.acquire(waitLock).want(200, "acquired=true", "id="+third.field("id"))

		// Neither a renewal nor a retry extends permits that an operator has revoked.
		revoke := &tkcoordv1.RevokeHolderRequest{Policy: "deploy", Token: uint64(number(third, "fencing_token"))}
		if _, err := tkcoordv1.NewAdminClient(c.cluster.Conn()).RevokeHolder(c.ctx, revoke); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Second)
		c.renew(third).want(200, "acquired=false")
		retry.acquire(waitLock).wantDenied("acquired=false")
		c.acquire(tryLock).wantDenied("acquired=false")
		time.Sleep(11 * time.Second)
		c.acquire(tryLock).want(200, "acquired=true")

		c.post("/v1/keys/block", `{"policy": "jobs", "key": "ann"}`).want(200)
		c.acquire(`{"policy": "jobs", "key": "ann", "wait_ms": 60000}`).wantDenied("acquired=false", `reason="BLOCKED"`)
		c.renew(c.acquire(`{"policy": "jobs", "key": "`+strings.Repeat("long", 100)+`"}`)).want(200, "acquired=true")

		c.acquire(`{"policy": "deploy", "permits": 2}`).want(422)
		c.acquire(`{"policy": "api"}`).want(422, `reason="UNSUPPORTED"`)
		c.post("/v1/permits/release", `{"id": "AAAA"}`).want(422)
	}, testcluster.WithNodes(3))
}

// A node that shuts down finishes the requests in flight, and sends away those that wait for permits.
func TestShutdown(t *testing.T) {
	run(t, func(c client) {
		c.cluster.ApplyPolicies("version: 2\npolicies:\n  paced: { strategy: leakyBucket, limit: 0.5, period: 1s, maxDelay: 5s }\n")
		c.acquire(tryLock).want(200, "acquired=true")
		waiting := c.acquireLater(waitLock)
		const paced = `{"policy": "paced", "key": "ann"}`
		c.post("/v1/check", paced).want(200, "allowed=true")
		held := make(chan reply)
		go func() { held <- c.post("/v1/check", paced) }()
		time.Sleep(time.Second)
		c.cluster.Nodes[0].Stop()
		(<-held).want(200, "allowed=true")
		(<-waiting).want(503, `reason="NOT_SERVING"`)
	})
}

func TestWithdrawnAcquisition(t *testing.T) {
	const waiting = `{"policy": "deploy", "wait_ms": 100}`
	run(t, func(c client) {
		held := c.with("Idempotency-Key: holder").acquire(waiting).want(200, `reason="NONE"`)
		c.with("Idempotency-Key: waiter").acquire(waiting).wantDenied(`reason="LIMIT"`)
		for _, key := range []string{"waiter", "holder", "delayed"} {
			c.post("/v1/permits/withdraw", `{"policy": "deploy", "idempotency_key": "`+key+`"}`).want(200)
		}
		c.post("/v1/permits/renew", `{"id": `+held.field("id")+`}`).want(200, `reason="EXPIRED"`)
		c.with("Idempotency-Key: delayed").acquire(waiting).wantDenied("acquired=false")
		c.acquire(`{"policy": "deploy"}`).want(200, "acquired=true")
	})
}

func TestRevokedPermit(t *testing.T) {
	run(t, func(c client) {
		held := c.acquire(`{"policy": "deploy"}`)
		revocation := &tkcoordv1.RevokeHolderRequest{Policy: "deploy", Token: must(strconv.ParseUint(held.field("fencing_token"), 10, 64))}
		must(tkcoordv1.NewAdminClient(c.cluster.Conn()).RevokeHolder(c.ctx, revocation))
		c.post("/v1/permits/renew", `{"id": `+held.field("id")+`}`).want(200, "acquired=false", `reason="REVOKED"`)
	})
}
