package fsm

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
)

// Package federation tests delegations together with the leader that sends their messages.

// exchangeHomes sends q from the region "eu" to its root, and applies and returns the reply.
func exchangeHomes(root, home *journal, q HomeRequest) HomeReply {
	p := home.m.Parent()
	x := Exchange{EdgeID: "eu", Incarnation: p.Incarnation, Session: p.Session, Seq: p.Seq + 1}
	c := &RegionExchange{Exchange: x, ClusterID: "eu", OwnGeneration: 1, Homes: q, FallbackUse: home.m.LatestFallbackUse()}
	res := root.apply(c).Results[0]
	if res.Err != nil {
		root.t.Fatal(res.Err)
	}
	to := escrow.Holder{Owner: root.m.clusterID, Generation: 1, Incarnation: x.Incarnation, Session: res.Session, Seq: x.Seq}
	home.must(&ParentReply{Term: home.m.term, SentAt: home.now, To: to, ParentStatus: *res.ParentStatus})
	return res.ParentStatus.Homes
}

// delegate makes home the region "eu" of root, and the home of n keys of the first of the policies. It returns the last delegation.
func delegate(root, home *journal, policies Policies, n int) (last DelegationID) {
	root.now = max(root.now, oneHour) // A reply with the stamp 0 has no clock sample.
	root.must(policies)
	root.must(ChangeRegion{Action: AddRegion, Name: "eu"})
	home.must(ParentLost{Lost: LostSession, Incarnation: 7})
	exchangeHomes(root, home, HomeRequest{})
	home.must(Mirror{Change: policies, Version: root.m.policyVersion})
	var asks []Ask
	for i := range n {
		asks = append(asks, Ask{{Policy: policies.Put[0].Name, Key: fmt.Sprintf("user-%010d", i), Cost: 1}})
	}
	for len(asks) > 0 {
		q, taken := home.m.NewHomeRequest(asks, func(DelegationID) bool { return false })
		got := exchangeHomes(root, home, q).Delegations
		if len(got) != taken {
			root.t.Fatalf("the root has delegated %d of %d keys", len(got), taken)
		}
		asks, last = asks[taken:], got[taken-1].DelegationID
	}
	return last
}

// A home stops counting before the state of a key outgrows an exchange.
func TestLongLogFitsItsReturn(t *testing.T) {
	root, home := newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())
	log := Policies{Put: policiesOfFile(t, "  api: {strategy: slidingWindowLog, limit: 1000000, period: 24h}")}
	id, admitted := delegate(root, home, log, 1), 0
	for ; !home.apply(NewCheck("api", 200, id.Key)).Results[0].ForwardToRoot; admitted++ {
		home.now += 20_000
	}
	home.must(ParentLost{Lost: LostContact})
	if res := home.apply(NewCheck("api", 1, id.Key)).Results[0]; res.Err != nil || res.Decisions[0].Allowed {
		t.Errorf("without the root, the next request gets %+v, want a denial", res)
	}
	root.now += home.now
	home.must(ReturnKeys{Recalls: []DelegationRecall{{DelegationID: id}}})
	q, _ := home.m.NewHomeRequest(nil, func(DelegationID) bool { return false })
	exchangeHomes(root, home, q)
	d := root.apply(NewCheck("api", 1, id.Key)).Results[0].Decisions[0]
	if want := int64(1_000_000 - 200*maxHistory - 1); admitted != maxHistory || d.Remaining != want {
		t.Errorf("the home has admitted %d requests and %d units remain, want %d and %d", admitted, d.Remaining, maxHistory, want)
	}
}

// FuzzHomeMessages gives the root a damaged request, and the home a damaged reply. Both must keep a state that they can restore.
func FuzzHomeMessages(f *testing.F) {
	const file = "  api: {strategy: gcra, limit: 100, period: 1m, blockFor: 1m, windows: {hour: {limit: 500, period: 1h}}}"
	setUp := func(t testing.TB) (root, home *journal, id DelegationID) {
		root, home = newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())
		return root, home, delegate(root, home, Policies{Put: policiesOfFile(t, file)}, 1)
	}
	root, home, id := setUp(f)
	home.must(NewCheck("api", 5, id.Key))
	home.must(ReturnKeys{Recalls: []DelegationRecall{{id, true}}})
	q, _ := home.m.NewHomeRequest(nil, func(DelegationID) bool { return false })
	f.Add(q.Encode())
	f.Add(new(exchangeHomes(root, home, q)).Encode())
	f.Fuzz(func(t *testing.T, message []byte) {
		q, requestErr := DecodeHomeRequest(message)
		a, replyErr := DecodeHomeReply(message)
		if requestErr != nil && replyErr != nil {
			return
		}
		root, home, id := setUp(t)
		exchangeHomes(root, home, q)
		p := home.m.Parent()
		p.Seq++
		home.must(&ParentReply{Term: home.m.term, To: p.Holder, ParentStatus: ParentStatus{PolicyVersion: p.MirroredVersion, Homes: a}})
		for _, j := range []*journal{root, home} {
			j.apply(NewCheck("api", 1, id.Key))
			j.reload()
		}
	})
}
