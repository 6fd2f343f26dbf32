package server_test

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// undoItem undoes the check at a position of the batch with the given header, and returns the status and the body of the response.
func (s *batchSender) undoItem(header map[string]any, position int, check string) string {
	body := maps.Clone(header)
	body["positions"], body["checks"] = []int{position}, []json.RawMessage{json.RawMessage(check)}
	text, _ := json.Marshal(body) // An invalid text fails at the node.
	return s.post("/v1/checks/undo", string(text))
}

// withID returns the body with a new request ID.
func withID(body string) string { return fmt.Sprintf(`{"request_id": %q, %s`, rand.Text(), body[1:]) }

// wantResponse checks that a response contains a text.
func (s *batchSender) wantResponse(got, want string) {
	s.Helper()
	if !strings.Contains(got, want) {
		s.Errorf("got %s, want %s", got, want)
	}
}

const (
	givenBack = `200 {"outcome":"GIVEN_BACK"}`
	notFound  = `200 {"outcome":"NOT_FOUND"}`
	admitted  = `200 {"allowed":true`
)

func TestUndoOfABatchedCheck(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		const check = `{"policy": "paid", "key": "k", "cost": 3}`
		s.decide(check)
		header := s.newHeader()
		s.send(header, []string{check, check})
		for range 2 {
			s.wantResponse(s.undoItem(header, 1, check), givenBack)
			s.wantResponse(s.undoItem(header, 2, check), notFound)
		}
		for position, r := range s.send(header, []string{check, check}, 1, 2) {
			if got := r.describe(); got != "409 "+reason.Undone {
				s.Errorf("a late attempt at the position %d got %s", position, got)
			}
		}
		s.wantResponse(s.undoItem(header, 0, `{"policy": "paid", "key": "k", "cost": 8}`), reason.BatchReused)
		s.wantUsed("paid", 6)
	})
}

func TestUndoOfACheckWithARequestID(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		const check = `{"policy": "paid", "key": "k", "cost": 6}`
		first, unsent := withID(check), withID(check)
		s.wantResponse(s.post("/v1/check", first), admitted)
		s.wantResponse(s.post("/v1/check", check), "429") // The denial is cached now.
		s.wantResponse(s.post("/v1/check/undo", first), givenBack)
		s.wantResponse(s.post("/v1/check/undo", unsent), notFound)
		for _, late := range []string{first, unsent} {
			s.wantResponse(s.post("/v1/check", late), reason.Undone)
		}
		s.wantResponse(s.post("/v1/check", check), admitted)
		s.wantResponse(s.post("/v1/check/undo", first), givenBack)
		s.wantUsed("paid", 6)

		s.wantResponse(s.post("/v1/check/undo", check), "without a request_id")
		req, _ := http.NewRequestWithContext(s.Context(), http.MethodPost, s.url+"/v1/check/undo", strings.NewReader(check))
		req.Header.Set("Idempotency-Key", "order-1")
		res, err := s.web.Do(req)
		if err != nil || res.StatusCode != http.StatusUnprocessableEntity {
			s.Fatalf("an undo by the caller's own key got %+v, %v", res, err)
		}
		res.Body.Close()
	})
}

func TestUndoOfAReservation(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		body := withID(`{"policy": "paid", "key": "k", "cost": 9, "also": [{"policy": "exact", "key": "k", "final": true}]}`)
		s.wantResponse(s.post("/v1/reservations", body), admitted)
		s.wantResponse(s.post("/v1/reservations/undo", body), givenBack)
		s.wantUsed("exact", 0)
		s.wantResponse(s.post("/v1/check", `{"policy": "paid", "key": "k", "cost": 10}`), admitted)
	})
}

// Leases, escrows and homes would admit most checks of a busy key, and could not undo them.
func TestUndoableChecksOfABusyKeyReachTheOwner(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		for _, policy := range []string{"busy", "leased"} {
			const rounds = 200
			undoable := fmt.Sprintf(`{"policy": %q, "key": "k", "undoable": true}`, policy)
			for range rounds {
				s.decide(checkBody(policy, "k"))
				s.decide(undoable)
				header := map[string]any{"sequence": strings.Repeat("ab", 16), "epochs": s.epochs, "number": s.number, "nonce": 7}
				s.wantResponse(s.undoItem(header, 0, undoable), givenBack)
			}
			time.Sleep(2 * time.Minute) // The holders report their usage.
			s.wantUsed(policy, rounds)
		}
	})
}

func TestUndoableCheckIsRefusedIfNothingCouldBeGivenBack(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		for _, policy := range []string{"smooth", "paced"} {
			check := fmt.Sprintf(`{"policy": %q, "key": "k", "undoable": true}`, policy)
			s.wantResponse(s.post("/v1/check", withID(check)), reason.RefundNotAllowed)
			if got := s.decide(check).describe(); got != "403 "+reason.RefundNotAllowed {
				s.Errorf("a batched check under %s got %s", policy, got)
			}
		}
		s.wantResponse(s.post("/v1/check", `{"policy": "paid", "key": "k", "undoable": true}`), "without a request_id")

		stack := withID(`{"policy": "smooth", "key": "k", "undoable": true, "also": [{"policy": "paid", "key": "k"}]}`)
		s.wantResponse(s.post("/v1/check", stack), admitted)
		s.wantResponse(s.post("/v1/check/undo", stack), givenBack)
		s.wantUsed("paid", 0)
		s.wantUsed("smooth", 1)
	})
}

func TestUndoFollowsAStackOfTwoClusters(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		if s.near == s.root {
			return
		}
		s.near.ApplyPolicies("policies:\n  local: {limit: 10, period: month, journal: true}")
		time.Sleep(time.Second)
		const stack = `{"policy": "paid", "key": "k", "cost": 3, "also": [{"policy": "local", "key": "k", "cost": 2}]}`
		alone := withID(stack)
		s.wantResponse(s.post("/v1/check", alone), admitted)
		s.decide(stack)
		header := s.newHeader()
		s.send(header, []string{stack})
		s.wantResponse(s.post("/v1/check/undo", alone), givenBack)

		s.near.PartitionFromParent() // The undo gives back the region's part, and must be repeated for the root's.
		s.wantResponse(s.undoItem(header, 0, stack), "503 ")
		s.near.Heal()
		time.Sleep(10 * time.Second)
		s.wantResponse(s.undoItem(header, 0, stack), givenBack)
		s.wantUsed("paid", 3)
		if got := keyStatus(s.T, s.near, "local").Used; got != 2 {
			s.Errorf("the key has used %d units of the region's policy, want 2", got)
		}
	})
}

// A proxy may keep the call of a caller who has left open.
func TestUndoEndsTheWaitOfItsRequest(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		s.post("/v1/check", checkBody("paced", "k"))
		body := withID(`{"policy": "paced", "key": "k", "wait_ms": 9000}`)
		var first struct {
			Wait struct {
				ArrivalUs json.Number `json:"arrival_us"`
			}
		}
		_, text, _ := strings.Cut(s.post("/v1/check", `{"poll_ms": 0, `+body[1:]), " ")
		if err := json.Unmarshal([]byte(text), &first); err != nil {
			s.Fatal(text, err)
		}
		body = fmt.Sprintf(`{"arrival_us": %s, %s`, first.Wait.ArrivalUs, body[1:])
		poll := make(chan string)
		go func() { poll <- s.post("/v1/check", body) }()
		time.Sleep(200 * time.Millisecond)
		undoneAt := time.Now()
		s.wantResponse(s.post("/v1/check/undo", body), notFound)
		s.wantResponse(<-poll, reason.Undone)
		if took := time.Since(undoneAt); took > 500*time.Millisecond {
			s.Errorf("the request has kept its place for %v", took)
		}
	})
}

// A late turn is a second charge for a caller that cannot undo the first.
func TestPaidTurnIsShortOnlyWithARequestID(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		const body = `{"policy": "paid", "key": "k", "wait_ms": 1000}`
		s.wantResponse(s.post("/v1/check", withID(body)), "proceed_by_ms")
		if got := s.post("/v1/check", body); strings.Contains(got, "proceed_by_ms") {
			s.Errorf("a request without an ID got %s", got)
		}
	})
}

func TestCallerCanUndoOnlyItsOwnRequests(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		as := func(token string) *batchSender {
			web := &http.Client{Transport: bearerTransport{c.HTTPClient().Transport, token}}
			return &batchSender{T: t, url: c.Leader().APIURL(), web: web}
		}
		owner, other := as("the-token-of-confined"), as("the-token-of-app")
		alone, check := withID(checkBody("small", "k")), checkBody("small", "k")
		owner.wantResponse(owner.post("/v1/check", alone), admitted)
		owner.decide(check)
		header := owner.newHeader()
		owner.send(header, []string{check})
		for _, c := range []struct {
			caller *batchSender
			want   string
		}{{other, notFound}, {owner, givenBack}} {
			c.caller.wantResponse(c.caller.post("/v1/check/undo", alone), c.want)
			c.caller.wantResponse(c.caller.undoItem(header, 0, check), c.want)
		}
		owner.wantResponse(owner.post("/v1/check/undo", withID(checkBody("busy", "k"))), reason.Forbidden)
	}, callers)
}
