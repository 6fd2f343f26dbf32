package replay

import (
	"context"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// configOf returns the change between two files. Each text is a whole file, or the flow map under limiters.
func configOf(t testing.TB, old, wanted string) Config {
	t.Helper()
	parse := func(text string) []policy.Policy {
		if !strings.Contains(text, "\n") {
			text = "version: 2\npolicies: {" + text + "}"
		}
		f, err := policy.ParseAll([]policy.Source{{Name: "test.yaml", Data: []byte(text)}}, true)
		if err != nil {
			t.Fatal(err)
		}
		return f.Policies
	}
	return Config{Changes: policy.Preview(parse(old), parse(wanted), true), TopKeys: 10}
}

func sorterOf(log io.Reader) *trafficlog.Sorter {
	reader := trafficlog.NewReader("log", log, &trafficlog.Mapping{})
	return trafficlog.NewSorter([]*trafficlog.Reader{reader}, trafficlog.SortOptions{BufferSize: 1 << 20, Spread: true})
}

func run(t testing.TB, cfg Config, log string) *Report {
	t.Helper()
	r, err := Run(t.Context(), cfg, sorterOf(strings.NewReader(log)))
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// at returns n lines with the given members, at a time of day on 1 January 2026.
func at(timeOfDay string, n int, members string) string {
	return strings.Repeat(`{"time":"2026-01-01T`+timeOfDay+`Z",`+members+"}\n", n)
}

// burst returns n simultaneous lines.
func burst(n int, members string) string { return at("12:00:00.000", n, members) }

// hourly returns the policy called name, with a limit per hour and further keys.
func hourly(name string, limit int, more string) string {
	return fmt.Sprintf("%s: {strategy: fixedWindow, limit: %d, period: 1h, %s},", name, limit, more)
}

const (
	ann   = `"policy":"p","key":"ann"`
	stack = `"parts":[{"policy":"p","key":"ann"},{"policy":"q","key":"org"}]`
)

// Every kind of policy admits 5 of 8 requests with a limit of 5, and 3 with a limit of 3.
func TestKinds(t *testing.T) {
	for _, spec := range []string{
		"strategy: gcra, limit: %d, period: 1m", "strategy: tokenBucket, burst: %d, limit: 1, period: 1s",
		"strategy: fixedWindow, limit: %d, period: 1m", "strategy: slidingWindow, limit: %d, period: 1m",
		"strategy: slidingWindowLog, limit: %d, period: 1m", "limit: %d, period: month",
		"strategy: leakyBucket, limit: %d, period: 1s, maxDelay: 900ms",
		"limit: %d, period: 1m, leasing: {}, fleetLeases: true, failOpen: false",
		"limit: %d, period: 1m, overdraft: true", "limit: %d, period: 1m, fairShare: true",
		"strategy: fixedWindow, limit: 100, period: 1h, windows: {second: {strategy: gcra, limit: %d, period: 1s}}",
		"strategy: fixedWindow, limit: 100, period: 1h, patterns: {'a*': {limit: %d}}",
	} {
		high, low := "p: {"+fmt.Sprintf(spec, 5)+"}", "p: {"+fmt.Sprintf(spec, 3)+"}"
		r := run(t, configOf(t, high, low), burst(8, ann))
		want := Counts{Requests: 8, DeniedBefore: 3, DeniedAfter: 5, NewlyDenied: 2}
		if r.Counts != want || r.Policies[0].Counts != want {
			t.Errorf("%s, lowered: got %+v, want %+v", spec, r, want)
		}
		r = run(t, configOf(t, low, high), burst(8, ann))
		if want := []KeyReport{{Policy: "p", Key: "ann", NewlyAllowed: 2}}; r.NewlyAllowed != 2 || !slices.Equal(r.Keys, want) {
			t.Errorf("%s, raised: got %+v, want the keys %+v", spec, r, want)
		}
	}
}

func TestChanges(t *testing.T) {
	const (
		daily    = "p: {limit: 2, period: day, timezone: %s}"
		tokens   = "p: {limit: %d, period: 1h, overdraft: true},"
		rules    = "domain: d\ndescriptors:\n- {key: user, shadow_mode: %t, rate_limit: {unit: hour, requests_per_unit: %d}}"
		toEnvoy  = `"domain":"d","descriptors":[{"entries":[{"key":"user","value":"ann"}]}]`
		shadowed = "shadow: true"
	)
	reserve := func(id string) string { return burst(1, ann+`,"op":"reserve","cost":60,"reservation":"`+id+`"`) }
	settle := func(id string) string { return burst(1, `"op":"settle","costs":[30],"reservation":"`+id+`"`) }
	for _, c := range []struct {
		name, old, wanted, log string
		want                   Counts // requests, denied before and after, newly denied and allowed, in shadow
	}{
		{"a time zone", fmt.Sprintf(daily, "UTC"), fmt.Sprintf(daily, "Asia/Tokyo"),
			at("14:59:59.999", 2, ann) + at("15:00:00.000", 3, ann), Counts{5, 3, 1, 0, 2, 0}},
		{"another period", hourly("p", 2, ""), "p: {strategy: fixedWindow, limit: 2, period: 1s}",
			`{"time":0,` + ann + "}\n" + burst(3, ann) + at("12:00:01.000", 2, ann), Counts{6, 3, 1, 0, 2, 0}},
		{"costs", hourly("p", 10, ""), hourly("p", 7, ""), burst(2, ann+`,"cost":5`) + burst(1, ann), Counts{3, 1, 1, 1, 1, 0}},
		{"requests below their price", hourly("p", 5, ""), hourly("p", 1, ""),
			burst(3, ann+`,"reason":"BELOW_PRICE"`) + burst(1, ann), Counts{1, 0, 0, 0, 0, 0}},
		{"a meter's check crosses the budget", fmt.Sprintf(tokens, 100), fmt.Sprintf(tokens, 50),
			burst(3, ann+`,"op":"meter","cost":60`), Counts{3, 1, 2, 1, 0, 0}},
		{"a plan", hourly("p", 1, "plans: {pro: {limit: 4}}"), hourly("p", 1, "plans: {pro: {limit: 3}}"),
			burst(4, ann+`,"plan":"pro"`), Counts{4, 0, 1, 1, 0, 0}},
		{"a deleted plan", hourly("p", 9, "plans: {pro: {}}"), hourly("p", 9, ""), burst(2, ann+`,"plan":"pro"`), Counts{2, 0, 2, 2, 0, 0}},
		{"blockFor", hourly("p", 1, ""), hourly("p", 1, "blockFor: 2h"),
			burst(2, ann) + at("13:00:00.000", 1, ann), Counts{3, 1, 2, 1, 0, 0}},
		{"a denied stack charges nothing", hourly("p", 5, "") + hourly("q", 5, ""), hourly("p", 2, "") + hourly("q", 5, ""),
			burst(5, stack) + burst(3, `"policy":"q","key":"org"`), Counts{8, 3, 3, 3, 3, 0}},
		{"an added policy", hourly("q", 9, ""), hourly("p", 2, "") + hourly("q", 9, ""), burst(3, stack), Counts{3, 0, 1, 1, 0, 0}},
		{"a deleted policy", hourly("p", 2, "") + hourly("q", 9, ""), hourly("q", 9, ""), burst(3, ann), Counts{3, 1, 3, 2, 0, 0}},
		{"settlements", fmt.Sprintf(tokens, 120), fmt.Sprintf(tokens, 100),
			reserve("a") + settle("a") + reserve("b") + settle("b") + reserve("c") + settle("c"), Counts{3, 0, 1, 1, 0, 0}},
		{"idle keys make room", hourly("p", 9, ""), hourly("p", 9, "maxKeys: 1, onMaxKeys: deny"),
			burst(1, ann) + burst(1, `"policy":"p","key":"bob"`) + at("14:00:00.000", 1, `"policy":"p","key":"cy"`),
			Counts{3, 0, 1, 1, 0, 0}},
		{"whole seconds are no burst", hourly("p", 99, ""), "p: {strategy: gcra, limit: 10, period: 1s, burst: 1}",
			at("12:00:00", 10, ann), Counts{10, 0, 0, 0, 0, 0}},
		{"a limit in shadow mode", hourly("p", 5, ""), hourly("p", 2, shadowed), burst(3, ann), Counts{3, 0, 1, 1, 0, 1}},
		{"the end of shadow mode", hourly("p", 2, shadowed), hourly("p", 2, ""), burst(3, ann), Counts{3, 1, 1, 1, 0, 0}},
		{"an Envoy rule", fmt.Sprintf(rules, false, 3), fmt.Sprintf(rules, false, 2), burst(4, toEnvoy), Counts{4, 1, 2, 1, 0, 0}},
		{"an Envoy rule of 0", fmt.Sprintf(rules, false, 3), fmt.Sprintf(rules, false, 0), burst(4, toEnvoy), Counts{4, 1, 4, 3, 0, 0}},
		{"an Envoy rule in shadow mode", fmt.Sprintf(rules, false, 9), fmt.Sprintf(rules, true, 2),
			burst(4, toEnvoy), Counts{4, 0, 2, 2, 0, 2}},
	} {
		if r := run(t, configOf(t, c.old, c.wanted), c.log); r.Counts != c.want || len(r.Skipped) > 0 {
			t.Errorf("%s: got %+v, want %+v", c.name, r, c.want)
		}
	}
}

// A change is attributed to the policy and the key that cause it, not to the other parts of a stack.
func TestAttribution(t *testing.T) {
	r := run(t, configOf(t, hourly("p", 5, "")+hourly("q", 5, ""), hourly("p", 5, "")+hourly("q", 2, "")), burst(4, stack))
	policies := []PolicyReport{{"p", Counts{Requests: 4}}, {"q", Counts{Requests: 4, DeniedAfter: 2, NewlyDenied: 2}}}
	if !slices.Equal(r.Policies, policies) || !slices.Equal(r.Keys, []KeyReport{{"q", "org", 2, 0, "LIMIT"}}) {
		t.Errorf("got %+v", r)
	}
}

func TestKeyRecords(t *testing.T) {
	cfg := configOf(t, hourly("p", 3, "plans: {pro: {limit: 9}}"), hourly("p", 2, ""))
	cfg.Records = map[string][]fsm.KeyChange{"p": {
		{Key: "ann", Fields: fsm.AllKeyFields, Record: fsm.KeyRecord{Size: policy.Size{Limit: 9}}},
		{Key: "bob", Fields: fsm.AllKeyFields, Record: fsm.KeyRecord{Plan: "pro"}},
		{Key: "cy", Fields: fsm.AllKeyFields, Record: fsm.KeyRecord{Plan: "gone", BlockedUntil: fsm.Forever}},
	}}
	r := run(t, cfg, burst(5, ann)+burst(5, `"policy":"p","key":"bob"`)+burst(5, `"policy":"p","key":"cy"`))
	if !slices.Equal(r.Keys, []KeyReport{{"p", "bob", 3, 0, "LIMIT"}}) || r.DeniedBefore != 5 || r.SkippedRecords != 1 {
		t.Errorf("got %+v, want only bob to lose his plan, and cy to be blocked", r)
	}
}

func TestSkipped(t *testing.T) {
	const slots = "c: {concurrency: {limit: 1}},"
	r := run(t, configOf(t, slots+hourly("p", 1, "")+hourly("q", 1, ""), slots+hourly("p", 1, "")+hourly("q", 2, "")),
		burst(1, `"policy":"c","key":""`)+burst(2, `"policy":"typo","key":""`)+"{\n"+burst(1, ann+`,"plan":"typo"`)+
			`{"op":"dropped","count":7}`+"\n"+burst(2, ann+`,"allowed":true`))
	got := map[SkipReason]int64{}
	for _, s := range r.Skipped {
		got[s.Reason] = s.Count
	}
	want := map[SkipReason]int64{Concurrency: 1, UnknownPolicy: 2, Malformed: 1, Invalid: 1, DroppedByRecorder: 7}
	if !reflect.DeepEqual(got, want) || r.Gaps() != 11 || r.Malformed[0].Line != 4 {
		t.Errorf("got %+v, want to skip %v", r, want)
	}
	if !slices.Equal(r.Untested, []string{"q"}) || r.Requests != 2 || r.Recorded != 2 || r.Mismatched != 1 {
		t.Errorf("got %+v, want q to be untested, and 1 of 2 decisions to differ from the log", r)
	}
}

// A flood of keys does not grow the tally, and does not displace the key that is affected most.
func TestManyKeys(t *testing.T) {
	tally := newTally(nil)
	tally.maxKeys = 16
	for i := range 1000 {
		for _, key := range []string{"heavy", fmt.Sprint(i)} {
			after := &outcome{verdict: denied, parts: []partOutcome{{policyKey{"p", key}, denied, ""}}}
			tally.count(&trafficlog.Request{}, &outcome{}, after)
		}
	}
	r := tally.finish(100)
	if len(r.Keys) > 16 || !r.KeysInexact || r.NewlyDenied != 2000 || r.Keys[0] != (KeyReport{"p", "heavy", 1000, 0, ""}) {
		t.Errorf("got %+v", r)
	}
}

func TestRunEndsEarly(t *testing.T) {
	cfg := configOf(t, hourly("p", 1, ""), hourly("p", 2, ""))
	_, err := Run(t.Context(), cfg, sorterOf(strings.NewReader(strings.Repeat("junk\n", 2*hopelessLines))))
	if err == nil || !strings.Contains(err.Error(), "log:1: ") {
		t.Errorf("a file that is no log: got %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := Run(ctx, cfg, sorterOf(strings.NewReader(burst(1, ann)))); !errors.Is(err, context.Canceled) {
		t.Errorf("with a canceled context: got %v", err)
	}
}

// BenchmarkRun measures one request of a log with 50,000 keys, in which no two requests have the same time.
func BenchmarkRun(b *testing.B) {
	var log strings.Builder
	for i := range b.N {
		fmt.Fprintf(&log, `{"time":%d,"policy":"p","key":"user-%d"}`+"\n", 1_767_225_600_000+int64(i), i*7919%50_000)
	}
	cfg := configOf(b, "p: {strategy: gcra, limit: 10, period: 1h}", "p: {strategy: gcra, limit: 5, period: 1h}")
	b.ResetTimer()
	run(b, cfg, log.String())
}
