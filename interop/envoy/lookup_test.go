package envoy

import (
	"cmp"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	common "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	types "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"github.com/envoyproxy/ratelimit/src/config"
	"github.com/envoyproxy/ratelimit/src/limiter"
	"github.com/envoyproxy/ratelimit/src/settings"
	"github.com/envoyproxy/ratelimit/src/stats"
	"github.com/envoyproxy/ratelimit/src/utils"
	gostats "github.com/lyft/gostats"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

const ratelimitModule = "github.com/envoyproxy/ratelimit"

func ratelimitDir(t *testing.T) string {
	return strings.TrimSpace(run(t, ".", "go", "list", "-m", "-f", "{{.Dir}}", ratelimitModule))
}

// A pair is the same domain in envoyproxy/ratelimit and here.
type pair struct {
	t        *testing.T
	text     string
	domain   string
	theirs   config.RateLimitConfig
	rules    []policy.Rule
	table    *descriptor.Table
	policies map[string]*policy.Policy
	// The counter of the other one, for each counter that was seen.
	ofTheirs, ofOurs map[string]string
}

// load returns nil if both refuse the files.
func load(t *testing.T, files ...string) *pair {
	p := &pair{
		t: t, text: strings.Join(files, "\n---\n"), policies: map[string]*policy.Policy{}, ofTheirs: map[string]string{},
		ofOurs: map[string]string{},
	}
	refused := p.loadTheirs(files)
	f, err := policy.Parse("file", []byte(p.text))
	if (refused == nil) != (err == nil) {
		t.Fatalf("ratelimit: %v; we: %v\n%s", refused, err, p.text)
	}
	if err != nil {
		return nil
	}
	for _, q := range f.Policies {
		p.policies[q.Name] = &q
	}
	p.table = descriptor.NewTable(p.domain, p.policies)
	p.rules = p.table.Rules()
	return p
}

func (p *pair) loadTheirs(files []string) (refused any) {
	defer func() { refused = recover() }()
	var all []config.RateLimitConfigToLoad
	for _, text := range files {
		all = append(all, config.RateLimitConfigToLoad{ConfigYaml: config.ConfigFileContentToYaml("file", text)})
	}
	p.domain = all[0].ConfigYaml.Domain
	p.theirs = config.NewRateLimitConfigImpl(all,
		stats.NewStatManager(gostats.NewStore(gostats.NewNullSink(), false), settings.Settings{}), true)
	return nil
}

func wire(d policy.Descriptor) *common.RateLimitDescriptor {
	w := new(common.RateLimitDescriptor)
	for _, e := range d {
		w.Entries = append(w.Entries, &common.RateLimitDescriptor_Entry{Key: e.Key, Value: e.Value})
	}
	return w
}

// compare checks that both find the same limit for a descriptor, and count it together with the same others.
func (p *pair) compare(d policy.Descriptor) {
	const form = "%d in %d ms, unlimited %v, shadow %v, quota %v, name %q, replaces %q"
	var got, want string
	l := p.theirs.GetLimit(p.t.Context(), p.domain, wire(d))
	if l != nil {
		var n, ms int64
		if !l.Unlimited {
			n, ms = int64(l.Limit.RequestsPerUnit), 1000*utils.UnitToDivider(l.Limit.Unit)
		}
		want = fmt.Sprintf(form, n, ms, l.Unlimited, l.ShadowMode, l.QuotaMode, l.Name, l.Replaces)
	}
	var r policy.Rule
	i, key := p.table.Find(d)
	if i >= 0 {
		r = p.rules[i]
	}
	if q := p.policies[r.Policy]; q != nil {
		got = fmt.Sprintf(form, cmp.Or(r.Limit, int64(q.Limit)), q.Cadence.Period, false, r.Shadow, r.QuotaMode, r.Name, r.Replaces)
	} else if r.Deny != 0 || r.Unlimited {
		got = fmt.Sprintf(form, 0, r.Deny, r.Unlimited, r.Shadow, r.QuotaMode, r.Name, r.Replaces)
	}
	if got != want {
		p.t.Fatalf("%v: got %q, want %q\n%s", d, got, want, p.text)
	}
	if r.Policy != "" {
		p.compareCounters(d, l, r.Policy+" "+key)
	}
	// A limit in the request shares the counter of the rules that have its unit.
	for _, unit := range []types.RateLimitUnit{types.RateLimitUnit_MINUTE, types.RateLimitUnit_DAY} {
		w := wire(d)
		w.Limit = &common.RateLimitDescriptor_RateLimitOverride{RequestsPerUnit: 1, Unit: unit}
		name, key := p.table.FindOverride(d, policy.Units[unit-1].Period)
		p.compareCounters(d, p.theirs.GetLimit(p.t.Context(), p.domain, w), name+" "+key)
	}
}

// compareCounters checks that ratelimit's counter for d under the limit l always goes with our counter ours.
func (p *pair) compareCounters(d policy.Descriptor, l *config.RateLimit, ours string) {
	keys := limiter.NewCacheKeyGenerator("")
	// ratelimit joins all with underscores, so it counts a=b_c together with a_b=c. We do not, so the keys are added. It also names
	// a window only by its start, so that two units share a counter by accident when their windows start together.
	theirs := keys.GenerateCacheKey(p.domain, wire(d), l, 0).Key + " " + l.Limit.Unit.String()
	for _, e := range d {
		theirs += " " + e.Key
	}
	if a, b := p.ofTheirs[theirs], p.ofOurs[ours]; a != "" && a != ours || b != "" && b != theirs {
		p.t.Fatalf("%v counts as %q there and %q here, and before these were %q here and %q there\n%s", d, theirs, ours, a, b, p.text)
	}
	p.ofTheirs[theirs], p.ofOurs[ours] = ours, theirs
}

var (
	someKeys   = []string{"a", "b", "a_x", "ab", "a*", "~1s", "a=x"}
	someValues = []string{"", "", "", "x", "y", "xy", "x*", "xy*", "*", "x,b", "%2C", "x_y"}
)

func pick[T any](r *rand.Rand, all []T) T { return all[r.IntN(len(all))] }

// near returns a descriptor that is like that of a rule.
func (p *pair) near(r *rand.Rand) (d policy.Descriptor) {
	if len(p.rules) > 0 {
		d = slices.Clone(pick(r, p.rules).Descriptor)
	}
	for i := range d {
		switch e := &d[i]; r.IntN(8) {
		case 0:
			e.Key = pick(r, someKeys)
		case 1, 2:
			e.Value = pick(r, someValues)
		case 3, 4, 5:
			e.Value = strings.TrimSuffix(e.Value, "*") + pick(r, someValues)
		}
	}
	if r.IntN(10) == 0 {
		d = append(d, policy.Entry{Key: pick(r, someKeys)})
	}
	return d
}

// The tests of ratelimit's configuration: each of its files is taken or refused by both, and the descriptors that
// they ask for, and many like them, find the same.
func TestTheirFiles(t *testing.T) {
	dir := ratelimitDir(t)
	var asked []policy.Descriptor
	for _, list := range strings.Split(read(t, dir, "test/config/config_test.go"), "Entries:")[1:] {
		var d policy.Descriptor
		list, _, _ = strings.Cut(list, ")")
		for _, m := range regexp.MustCompile(`\{Key: "(.*?)", Value: "(.*?)"\}`).FindAllStringSubmatch(list, -1) {
			d = append(d, policy.Entry{Key: m[1], Value: m[2]})
		}
		asked = append(asked, d)
	}
	one, two := read(t, dir, "test/config/merge_domain_key1.yaml"), read(t, dir, "test/config/merge_domain_key2.yaml")
	sets := map[string][]string{"merged": {one, two}, "merged with itself": {one, one}}
	check(t, fs.WalkDir(os.DirFS(dir), ".", func(path string, _ fs.DirEntry, err error) error {
		if filepath.Ext(path) == ".yaml" && filepath.Base(filepath.Dir(path)) == "config" {
			sets[path] = []string{read(t, dir, path)}
		}
		return err
	}))
	taken, counters := 0, 0
	for name, files := range sets {
		t.Run(name, func(t *testing.T) {
			p, r := load(t, files...), rand.New(rand.NewPCG(1, 2))
			if p == nil {
				return
			}
			for _, d := range asked {
				p.compareUnlessInnerStar(d)
			}
			for range 5000 {
				p.compareUnlessInnerStar(p.near(r))
			}
			taken, counters = taken+1, counters+len(p.ofOurs)
		})
	}
	t.Logf("%d files, of which both take %d; %d descriptors of its tests; %d counters", len(sets), taken, len(asked), counters)
	if taken < 10 || len(sets)-taken < 10 || len(asked) < 50 || counters < 500 {
		t.Error("too little was compared")
	}
}

// compareUnlessInnerStar leaves out what fits a * in the middle of a value. That is a pattern here, as in
// later versions of ratelimit than this one.
func (p *pair) compareUnlessInnerStar(d policy.Descriptor) {
	if i, _ := p.table.Find(d); i < 0 || !innerStar.MatchString(p.rules[i].Descriptor.String()) {
		p.compare(d)
	}
}

var innerStar = regexp.MustCompile(`\*[^,]`)

// FuzzLookup compares made-up files.
func FuzzLookup(f *testing.F) {
	for seed := range uint64(500) {
		f.Add(seed, "z")
	}
	f.Fuzz(func(t *testing.T, seed uint64, value string) {
		r := rand.New(rand.NewPCG(seed, 0))
		p := load(t, "domain: d\ndescriptors: "+someEntries(r, 3))
		for i := 0; p != nil && i < 200; i++ {
			d := p.near(r)
			if len(d) > 0 && i%4 == 0 {
				d[r.IntN(len(d))].Value += strings.ReplaceAll(value, "_", "")
			}
			p.compare(d)
		}
	})
}

func someEntries(r *rand.Rand, depth int) string {
	var all []string
	for range r.IntN(2 * depth) {
		e := policy.Entry{Key: pick(r, someKeys), Value: pick(r, someValues)}
		if strings.HasSuffix(e.Key, "*") {
			e.Value = ""
		}
		s := fmt.Sprintf("{key: %q, value: %q, shadow_mode: %v, quota_mode: %v, share_threshold: %v",
			e.Key, e.Value, r.IntN(4) == 0, r.IntN(4) == 0, e.IsPattern() && r.IntN(2) == 0 || r.IntN(200) == 0)
		switch r.IntN(6) {
		case 0:
		case 1:
			s += ", rate_limit: {unlimited: true}"
		default:
			s += fmt.Sprintf(", rate_limit: {unit: %s, requests_per_unit: %d, name: n%d, replaces: [{name: n%d}]}",
				pick(r, policy.Units[:]).Name, r.IntN(9), r.IntN(99), r.IntN(99))
		}
		if depth > 1 {
			s += ", descriptors: " + someEntries(r, depth-1)
		}
		all = append(all, s+"}")
	}
	return "[" + strings.Join(all, ",\n  ") + "]"
}
