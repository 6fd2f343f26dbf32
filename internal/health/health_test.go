package health

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

var errNoLeader = errors.New("no leader is known")

func TestDerive(t *testing.T) {
	lowDisk := &tkcoordv1.DiskStatus{SizeBytes: 1 << 30}
	stateWithPaid := func(bytes int64) *tkcoordv1.StateUsage {
		return &tkcoordv1.StateUsage{PaidReserveBytes: 100, PaidUsedBytes: bytes}
	}
	stateWithRoom := func(bytes int64) *tkcoordv1.StateUsage {
		user := &tkcoordv1.StateUser{Kind: "policy", Name: "api", UsedBytes: 100 << 20, RoomBytes: bytes}
		return &tkcoordv1.StateUsage{MaxBytes: 384 << 20, LargestUsers: []*tkcoordv1.StateUser{user}}
	}
	for name, tt := range map[string]struct {
		facts           Facts
		causes          string
		ready, deciding bool
	}{
		"healthy":     {Facts{}, "", true, true},
		"an election": {Facts{Unavailable: errNoLeader, LeaderlessFor: 2 * time.Second}, "election", true, false},
		"cut off":     {Facts{Unavailable: errNoLeader, LeaderlessFor: 6 * time.Second}, "no-leader", false, false},
		"a leader after an outage": {
			Facts{Unavailable: errNoLeader, LeaderlessFor: time.Hour, ClockIsBehind: true}, "election clock-catching-up", true, false,
		},
		"starting":            {Facts{Starting: errNoLeader, LeaderlessFor: time.Second}, "starting", false, false},
		"stopping":            {Facts{IsStopping: true}, "stopping", false, true},
		"superseded":          {Facts{IsSuperseded: true, NotServing: errNoLeader}, "superseded", false, false},
		"no gRPC":             {Facts{UnreachedFor: 6 * time.Second}, "leader-unreachable", false, false},
		"no parent":           {Facts{ParentUnreachable: true}, "parent-unreachable", true, true},
		"not joined":          {Facts{ParentJoinProblem: "refused"}, "parent-not-joined", true, true},
		"a mistaken --parent": {Facts{ParentJoinProblem: "refused", ParentMismatch: "superfluous"}, "parent-mismatch", true, true},
		"a root at one site":  {Facts{RootSurvival: &tkcoordv1.SiteSurvival{}}, "site-critical", true, true},
		"a root in an election": {
			Facts{RootSurvival: &tkcoordv1.SiteSurvival{}, Unavailable: errNoLeader, LeaderlessFor: 1}, "election", true, false,
		},
		"drained":              {Facts{IsDrained: true}, "drained", false, true},
		"one disk":             {Facts{LowDisk: lowDisk}, "disk-low", true, true},
		"a small node":         {Facts{MemoryBytes: 1 << 30, State: stateWithRoom(80 << 20)}, "memory-low", true, true},
		"enough memory":        {Facts{MemoryBytes: 2 << 30, State: stateWithRoom(80 << 20)}, "", true, true},
		"a nearly full policy": {Facts{State: stateWithRoom(20 << 20)}, "state-nearly-full", true, true},
		"a single node":        {Facts{Members: 1, MemoryBytes: 1280 << 20, State: stateWithRoom(80 << 20)}, "", true, true},
		"one of three nodes":   {Facts{Members: 3, MemoryBytes: 1280 << 20, State: stateWithRoom(80 << 20)}, "memory-low", true, true},
		"a few paid plans":     {Facts{State: stateWithPaid(49)}, "", true, true},
		"half of the reserve":  {Facts{State: stateWithPaid(50)}, "paid-reserve-low", true, true},
		"a full policy":        {Facts{State: stateWithRoom(100)}, "state-full", true, true},
		"all disks":            {Facts{LowDisk: lowDisk, FullVoters: []string{"a", "b"}}, "disks-full disk-low", true, false},
		"a slow disk":          {Facts{HasSlowDisk: true}, "disk-slow", true, true},
		"a slow vote":          {Facts{HasSlowDisk: true, Unavailable: errNoLeader, LeaderlessFor: 1}, "disk-slow election", true, false},
		"expired": {
			Facts{ExpiredAt: time.Unix(1, 0), Unavailable: errNoLeader, LeaderlessFor: time.Minute},
			"certificate-expired no-leader", false, false,
		},
	} {
		tt.facts.Node, tt.facts.Patience = "a", 5*time.Second
		r := Derive(&tt.facts)
		var got []string
		for _, c := range r {
			got = append(got, c.Cause)
		}
		if strings.Join(got, " ") != tt.causes || r.IsReady() != tt.ready || r.IsDeciding() != tt.deciding {
			t.Errorf("%s: got %v, ready %t, deciding %t", name, got, r.IsReady(), r.IsDeciding())
		}
		if why := r.Explain(); (why == "") != (tt.ready && tt.deciding) || why != "" && !strings.HasPrefix(why, r[0].Summary) {
			t.Errorf("%s: the explanation is %q", name, why)
		}
	}
}

// combineVoters combines the responses of voters without a leader. Each letter of states describes one:
// d has its data, f also has a full disk, w a slow one, e is empty, x has an expired certificate,
// s is superseded, and - does not answer.
func combineVoters(states string) Report {
	view := &tkcoordv1.StatusResponse{}
	var responses []Response
	for i, state := range states {
		name := string(rune('a' + i))
		view.ClusterId, view.Members = "id", append(view.Members, &tkcoordv1.Member{NodeId: name, GrpcAddress: name, Voter: true})
		facts, r := Facts{Node: name, Unavailable: errNoLeader, LeaderlessFor: time.Minute}, Response{Address: name}
		switch state {
		case '-':
			r.Err = errors.New("connection refused")
		case 'x':
			r.Err = &tls.CertificateVerificationError{Err: x509.CertificateInvalidError{Reason: x509.Expired}}
		case 'e':
			facts.IsBlank = true
			r.Status = &tkcoordv1.StatusResponse{NodeId: name, Conditions: Derive(&facts)}
		case 's':
			facts.IsSuperseded = true
			r.Status = &tkcoordv1.StatusResponse{NodeId: name, ClusterId: "id", LastIndex: 9, Conditions: Derive(&facts)}
			view.Conditions = r.Status.Conditions
		case 'w':
			facts.HasSlowDisk = true
			r.Status = &tkcoordv1.StatusResponse{NodeId: name, ClusterId: "id", LastIndex: 9, Conditions: Derive(&facts)}
		case 'f':
			facts.LowDisk = &tkcoordv1.DiskStatus{}
			fallthrough
		default:
			r.Status = &tkcoordv1.StatusResponse{NodeId: name, ClusterId: "id", LastIndex: 9, Conditions: Derive(&facts)}
		}
		responses = append(responses, r)
	}
	return Combine(view, responses)
}

// Without a leader, the advice depends on which voters answer and what they report.
func TestAdviceWithoutLeader(t *testing.T) {
	for states, want := range map[string]string{
		"": "no node that answers is in a cluster", "dee": "the majority is lost", "de-": "c must run", "d--": "b or c must run",
		"dde": "a majority of the voters answers", "ddee-": "e must run", "ddeee": "the majority is lost",
		"fff": "disks are short of space", "dxx": "certificates have expired", "-ss": "the cluster was recovered",
		"dw-": "a slow disk",
	} {
		report := combineVoters(states)
		if got := report.Find(NoQuorum).GetSummary(); !strings.Contains(got, want) {
			t.Errorf("%q: got %q, want %q", states, got, want)
		}
		for _, c := range report {
			if states != "" && strings.Contains(Describe(c), "tkcoord init") {
				t.Errorf("%q: a cluster with data gets the advice %q", states, Describe(c))
			}
		}
	}
}

func TestEqualConditionsAreJoined(t *testing.T) {
	if r := combineVoters("fff"); len(r) != 2 || r[0].NodeId != "a, b, c" {
		t.Errorf("got %v, want one condition for the three disks, and one for the quorum", r)
	}
}

// The table in the reference has each cause with its effects.
func TestCausesAreDocumented(t *testing.T) {
	page, err := os.ReadFile("../../docs/reference/conditions.md")
	if err != nil {
		t.Fatal(err)
	}
	word := map[bool]string{false: "yes", true: "no"}
	for _, cause := range NodeCauses() {
		effects := "| " + word[causes[cause].unready] + " | " + word[causes[cause].undecided] + " |\n"
		if !slices.ContainsFunc(slices.Collect(strings.Lines(string(page))), func(line string) bool {
			return strings.Contains(line, "`"+string(cause)+"`") && strings.HasSuffix(line, effects)
		}) {
			t.Errorf("the reference has no row for %s that ends with %q", cause, effects)
		}
	}
}
