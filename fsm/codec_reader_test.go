package fsm

import (
	"reflect"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

func TestDecodeReversesFinish(t *testing.T) {
	want := []Command{
		Bootstrap{ClusterID: "c", Settings: DefaultSettings()},
		Step{To: 5},
		&Exchange{EdgeID: "e", Incarnation: 1 << 60, Session: 3, Seq: 9, Leases: []LeaseRequest{
			{Policy: "p", Key: "k", Window: 10, Used: 1, Returned: 2, Need: 3, Want: 4}, {Policy: "q", Key: "l"},
		}},
		Policies{
			Put: []policy.Policy{
				{Name: "p", Limit: 7, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000}, MaxKeys: 2},
			}, Delete: []string{"q"}, ExpectVersion: 1,
		},
		Digest{},
		Sweep{},
		Alarm{Kind: "digest", Node: "n1", Detail: "d", Clear: true},
		anyOf([]Part{{Policy: "p", Key: "k", Cost: 1}, {Policy: "q", Key: "", Cost: 300}}),
		incurred([]Part{{Policy: "p", Key: "k", Cost: 0, Limit: 7}, {Policy: "q", Key: "", Cost: 300}}),
		NewCheck("p", 5, "k", ""),
		&FleetLease{Policy: "p", Key: "k", Wants: 1 << 50},
		NewDebit("p", "", 3),
		&Admit{Policy: "p", Key: "k", Nonce: [16]byte{15: 1}},
		&Release{LeaseID: "5-00", Dropped: true},
		&Heartbeat{LeaseIDs: []string{"a", "b"}},
		&Idempotent{Key: IdempotencyKey{1}, Command: &Admit{Policy: "p", Key: "k", Nonce: [16]byte{15: 1}}},
		RaiseClusterVersion{},
	}
	var b Batch
	for _, c := range want {
		b.Add(c)
	}
	entry := b.Finish(1234, 42)
	got, err := Decode(entry)
	if err != nil {
		t.Fatal(err)
	}
	for i, c := range got.Commands {
		got.Commands[i] = withoutMessages(c)
	}
	if got.Format != OldestFormat || got.Stamp != 1234 || got.Proposer != 42 || !reflect.DeepEqual(got.Commands, want) {
		t.Errorf("Decode() = %+v, want the commands that were encoded", got)
	}
	clear(entry) // the result must not point into the entry
	if !reflect.DeepEqual(got.Commands, want) {
		t.Error("what was decoded changed with the entry")
	}
}

// FuzzDecode checks that Decode agrees with Apply: Decode accepts every entry that Apply accepts,
// and an entry that Decode refuses halts a replica.
func FuzzDecode(f *testing.F) {
	var b Batch
	b.Add(Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
	b.Add(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Want: 4}}})
	f.Add(b.Finish(1234, 42))
	b.Reset()
	b.Add(&Idempotent{Command: NewCheck("p", 1, "k")})
	f.Add(b.Finish(1234, 42))
	b.Reset()
	f.Add(b.Finish(1, 1))
	f.Fuzz(func(t *testing.T, entry []byte) {
		_, derr := Decode(entry)
		m := New()
		m.clusterID, m.clusterVersion = "c", NewestFormat
		_, aerr := m.Apply(1, entry, false)
		if (derr == nil) != (aerr == nil) {
			t.Errorf("Decode: %v, Apply: %v", derr, aerr)
		}
	})
}

// FuzzLeaseRequest checks that the fast and the slow decoder of a lease request give the same result.
func FuzzLeaseRequest(f *testing.F) {
	for _, a := range []LeaseRequest{
		{Policy: "p", Key: "k", Window: 1 << 40, Used: 1, Returned: 2, Need: 128, Want: 400, Expect: 5},
		{Policy: strings.Repeat("p", policy.MaxNameLen+1)}, {Key: strings.Repeat("k", MaxKeyLen)}, {Key: strings.Repeat("k", MaxKeyLen+1)},
		{Window: clock.MaxInstant, Expect: escrow.MaxCredits}, {Window: clock.MaxInstant + 1}, {Used: escrow.MaxCredits + 1}, {Expect: -1},
	} {
		f.Add(append(appendLeaseRequest(nil, &a), 0, 0))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		for n := range len(b) + 1 {
			var got, want leaseRequestView
			fast, plain := reader{buf: b[:n:n]}, reader{buf: b[:n:n]}
			fast.leaseRequest(&got)
			plain.leaseRequestSlow(&want)
			if !reflect.DeepEqual(got, want) || len(fast.buf) != len(plain.buf) || (fast.err == nil) != (plain.err == nil) {
				t.Fatalf("%x is read as %+v, %v; want %+v, %v", b[:n], got, fast.err, want, plain.err)
			}
		}
	})
}
