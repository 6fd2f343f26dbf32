package httpapi

import (
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"
)

// allowOneCall lowers the user's concurrency limit to 1.
func (u llmUser) allowOneCall() llmUser {
	u.proxy.operate(u.t, "/v1/keys/set", `{"policy": "llm-calls", "key": "`+u.name+`", "limit": 1}`, new(any))
	return u
}

// revokePermit cancels the user's only reservation.
func (u llmUser) revokePermit() {
	var page struct{ Reservations []struct{ ID string } }
	u.proxy.operate(u.t, "/v1/reservations?policy=llm-user&key="+u.name, "", &page)
	u.proxy.operate(u.t, "/v1/reservations/cancel", `{"id": "`+page.Reservations[0].ID+`"}`, new(any))
}

// wantStopped waits until the user's revoked permit is free. The user's only request to the provider must end with it.
func (u llmUser) wantStopped() {
	u.t.Helper()
	await(u.t, "the revoked permit is free", func() bool { return u.permits() == 0 })
	// The provider needs a moment to notice a closed connection.
	for end := time.Now().Add(2 * time.Second); u.billed().inFlight > 0 && time.Now().Before(end); {
		time.Sleep(50 * time.Millisecond)
	}
	if got := u.billed(); got.inFlight > 0 || got.requests != 1 {
		u.t.Errorf("%s has no permit, and the provider has %+v; want one request, which has ended", u.name, got)
	}
}

// testRevocations revokes the permits of calls for which the provider is silent. All calls run at once, because the hook
// learns of a revocation only at its next renewal.
func (l *gateway) testRevocations(t *testing.T) {
	checks := map[string]func(*testing.T){}
	routes := llmRoutes()
	routes["keepalives"] = llmChat.with(`"model": "keepalive", "stream": true`)
	for name, r := range routes {
		for _, command := range []string{"MUTE", "STALL", "HOLD"} {
			u, result := l.newUser(t), make(chan response, 1)
			l.unmetered.Store(u.name, true) // The revocation may return the estimate before onBill has run.
			go func() { result <- u.send(r.withCommand(command)) }()
			await(t, "the provider has the request", func() bool { return u.billed().requests > 0 })
			u.revokePermit()
			checks[command+" "+name] = func(t *testing.T) {
				llmUser{l, t, u.name}.wantStopped()
				if t.Failed() {
					return
				}
				res := <-result
				if !strings.Contains(res.body, "lost its concurrency permit (REVOKED)") {
					t.Errorf("the response does not name the lost permit: %+v", res)
				}
				if !r.isStream() {
					res.want(t, http.StatusServiceUnavailable)
				}
			}
		}
		if r.isStream() {
			u := l.newUser(t)
			stream := u.startStream(r)
			u.revokePermit()
			check(t, stream.Close())
			checks["disconnected "+name] = func(t *testing.T) { llmUser{l, t, u.name}.wantStopped() }
		}
	}
	for name, test := range checks {
		t.Run(name, test)
	}
}

func (l *gateway) testPermits(t *testing.T) {
	// The later calls of each user are usually hits in LiteLLM's cache, which end in another way.
	for name, r := range llmRoutes() {
		l.run(t, "one after the other "+name, func(t *testing.T, u llmUser) {
			u.allowOneCall()
			for range 3 {
				u.send(r).want(t, http.StatusOK)
			}
		})
	}
	l.run(t, "retry and fallback", func(t *testing.T, u llmUser) {
		u.allowOneCall().send(llmChat.withCommand("BREAK").with(`"model": "claude-or-gpt"`))
		if got := u.billed().requests; got < 3 {
			t.Errorf("the provider has got %d attempts, want those of both models", got)
		}
		u.wantBillCovered()
	})
	// LiteLLM cancels this call without any callback.
	l.run(t, "disconnect after a keepalive", func(t *testing.T, u llmUser) {
		res, err := u.open(t.Context(), llmChat.withCommand("MUTE").with(`"model": "keepalive", "stream": true`))
		check(t, err)
		await(t, "the provider has the request", func() bool { return u.billed().requests > 0 })
		check(t, res.Body.Close())
		u.wantBillCovered()
	})
	t.Run("long streams", func(t *testing.T) {
		var staying, leaving []llmUser
		var streams []io.ReadCloser
		for _, r := range llmRoutes() {
			if r.isStream() {
				stays, leaves := l.newUser(t).allowOneCall(), l.newUser(t).allowOneCall()
				staying, leaving, streams = append(staying, stays), append(leaving, leaves), append(streams, stays.startStream(r))
				check(t, leaves.startStream(r).Close())
			}
		}
		time.Sleep(11 * time.Second) // The streams must outlast the TTL of their permits, which is 10 s.
		for _, u := range staying {
			u.send(llmChat).want(t, http.StatusTooManyRequests)
			if got := l.usage(t, "llm-requests", u.name).Used; got != 1 {
				t.Errorf("%d requests of %s are counted, want only the admitted one", got, u.name)
			}
		}
		for _, u := range leaving {
			await(t, "the provider's work for "+u.name+" has a permit", func() bool { return u.billed().inFlight == u.permits() })
		}
		for _, u := range slices.Concat(staying, leaving) {
			l.provider.release(u.name)
			u.wantBillCovered()
		}
		for _, stream := range streams {
			check(t, stream.Close())
		}
	})
}
