package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// in2027 returns the start of an hour of the year 2027, in UTC.
func in2027(month time.Month, day, hour int) clock.Millis {
	return clock.Millis(time.Date(2027, month, day, hour, 0, 0, 0, time.UTC).UnixMilli())
}

// These are the policies of 10 a month that have calendar windows, with a verb for further keys.
var monthlyKinds = map[string]string{
	"quota":     "  p: {limit: 10, period: month, %s}",
	"overdraft": "  p: {limit: 10, period: month, overdraft: true, %s}",
	"counter":   "  p: {limit: 10, period: month, overdraft: true, counter: shared, %s}",
}

// A calendarJournal is a journal with one policy of monthlyKinds, which starts on January 10, 2027.
type calendarJournal struct {
	*journal
	format string
}

func forMonthlyKinds(t *testing.T, keys string, f func(*testing.T, calendarJournal)) {
	for name, format := range monthlyKinds {
		t.Run(name, func(t *testing.T) {
			j := calendarJournal{newJournal(t, DefaultSettings()), format}
			j.now = in2027(1, 10, 0)
			j.put(keys)
			f(t, j)
		})
	}
}

// must applies a command that must not fail.
func (j *journal) must(c Command) Result {
	j.t.Helper()
	res := j.apply(c).Results[0]
	if res.Err != nil {
		j.t.Fatalf("%+v: %v", c, res.Err)
	}
	return res
}

// reload replaces the machine by one that is restored from its snapshot.
func (j *journal) reload() {
	j.t.Helper()
	restored, err := Restore(bytes.NewReader(bytesOf(j.t, j.m.Freeze())))
	if err != nil {
		j.t.Fatal(err)
	}
	j.m = restored
}

func (j calendarJournal) put(keys string) {
	j.t.Helper()
	j.must(Policies{Put: policiesOfFile(j.t, fmt.Sprintf(j.format, keys))})
}

// expect charges 1 to a key at the given time, and checks what remains until when.
func (j calendarJournal) expect(now clock.Millis, key string, remaining int64, resetAt clock.Millis) {
	j.t.Helper()
	j.now = now
	d := j.must(&Charge{Parts: []Part{{Policy: "p", Key: key, Cost: 1}}}).Decisions[0]
	if !d.Allowed || d.Remaining != remaining || d.ResetAt != int64(resetAt) {
		j.t.Errorf("%s at %v: %+v until %v, want %d until %v", key, time.UnixMilli(int64(now)).UTC(), d, time.UnixMilli(d.ResetAt).UTC(),
			remaining, time.UnixMilli(int64(resetAt)).UTC())
	}
}

// leaseFor makes an edge report its totals for the key "k" of a policy, and request want credits in all.
func (j *journal) leaseFor(edge, policy string, window clock.Millis, used, returned, want escrow.Credits) LeaseResponse {
	j.t.Helper()
	resp := j.must(&Exchange{EdgeID: edge, Incarnation: 1, Seq: j.index + 1, Leases: []LeaseRequest{
		{Policy: policy, Key: "k", Window: window, Used: used, Returned: returned, Need: want, Want: want},
	}}).Leases[0]
	if resp.Err != nil {
		j.t.Fatal(resp.Err)
	}
	return resp
}

func TestNewZoneTakesEffectWhenTheWindowEnds(t *testing.T) {
	forMonthlyKinds(t, "timezone: Europe/Paris", func(t *testing.T, j calendarJournal) {
		inParis, inNewYork := in2027(1, 31, 23), in2027(3, 1, 5)
		j.expect(j.now, "used", 9, inParis)
		isLeased := j.format != monthlyKinds["counter"] // Only a policy whose counter is its own name is leased.
		var lease LeaseResponse
		if isLeased {
			j.format = strings.Replace(j.format, "%s", "leasing: {}, %s", 1)
			j.put("timezone: Europe/Paris")
			lease = j.leaseFor("e", "p", 0, 0, 0, 2)
		}
		j.put("timezone: America/New_York")
		j.reload()
		if isLeased {
			again := j.leaseFor("e", "p", lease.Window.Start, 1, 0, 3)
			if again.Window != lease.Window || again.Granted != 3 || again.TTL == 0 {
				t.Errorf("the lease %+v became %+v", lease, again)
			}
		}
		j.expect(j.now+1, "used", 8, inParis)
		j.expect(j.now, "new", 9, inParis)
		// No window of six hours lies between the two midnights.
		j.expect(inParis, "used", 9, inNewYork)
		j.expect(in2027(2, 1, 6), "used", 8, inNewYork)
		j.expect(j.now, "newer", 9, inNewYork)
		j.expect(inNewYork, "used", 9, in2027(4, 1, 4)) // Daylight saving has begun.
	})
}

func TestPoolHasOneZone(t *testing.T) {
	member := func(name, zone string) policy.Policy {
		return policiesOfFile(t, "  "+name+": {limit: 10, period: month, overdraft: true, counter: x, timezone: "+zone+"}")[0]
	}
	j := calendarJournal{journal: newJournal(t, DefaultSettings(), member("a", "Europe/Paris"), member("b", "Europe/Paris"))}
	j.now = in2027(1, 10, 0)
	if _, ok := errors.AsType[*FieldError](j.apply(Policies{Put: []policy.Policy{member("a", "Asia/Tokyo")}}).Results[0].Err); !ok {
		t.Error("one policy of a pool was moved to another zone")
	}
	j.must(Policies{Put: []policy.Policy{member("p", "Asia/Tokyo"), member("a", "Asia/Tokyo"), member("b", "Asia/Tokyo")}})
	j.expect(j.now, "k", 9, in2027(1, 31, 23)) // The new policy joins the window of Paris.
}

func TestZoneIsEncodedOnce(t *testing.T) {
	sizeOf := func(keys string) int {
		p := policiesOfFile(t, fmt.Sprintf(monthlyKinds["quota"], keys))[0]
		var c Policies
		for i := range 1000 {
			p.Name = fmt.Sprint(i)
			c.Put = append(c.Put, p)
		}
		return len(Encode(c))
	}
	if more := sizeOf("timezone: Africa/Casablanca") - sizeOf("timezone: '+00:00'"); more > 5000 {
		t.Errorf("a zone adds %d bytes to 1,000 policies", more)
	}
}
