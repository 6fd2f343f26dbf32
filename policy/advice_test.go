package policy

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// The tests in this file edit a native file exactly as its errors say, and check that the result is accepted.

var (
	adviceToWrite  = regexp.MustCompile("write `(.*)`$")
	adviceToAdd    = regexp.MustCompile("add `(.*)`(?: to its (\\w+))?$")
	adviceToRemove = regexp.MustCompile(`remove (?:it|one of the two)`)
	adviceToRename = regexp.MustCompile(`unknown (?:key|window): did you mean (\S+)\?`)
	adviceToSet    = regexp.MustCompile(`did you mean (\S+)\?`)
)

// followAllAdvice edits file until it is accepted, and returns its policies.
func followAllAdvice(t rapid.TB, file string) []Policy {
	t.Helper()
	const maxRounds = 3
	history := file
	for range maxRounds + 1 {
		f, err := Parse("f", []byte(file))
		problems, isRejected := errors.AsType[*Problems](err)
		if !isRejected {
			return f.Policies
		}
		file = followAdvice(t, file, problems.List)
		history += fmt.Sprintf("\n%v\n\n%s", err, file)
	}
	t.Fatalf("following the advice does not lead to a valid file:\n%s", history)
	return nil
}

// followAdvice returns file after the edits that its problems ask for. It ignores problems without advice.
func followAdvice(t rapid.TB, file string, problems []Problem) string {
	t.Helper()
	top := decodeYAMLNode(t, file)
	// All keys are looked up before the first edit, because an edit may add a key that another edit removes.
	parents, keys := make([]*yaml.Node, len(problems)), make([]*yaml.Node, len(problems))
	for i, p := range problems {
		parents[i], keys[i] = lookUpYAMLPath(top, p.Key)
	}
	for i, p := range problems {
		if keys[i] != nil && slices.Contains(parents[i].Content, keys[i]) {
			editAsAdvised(t, parents[i], slices.Index(parents[i].Content, keys[i]), p.Message)
		}
	}
	edited, err := yaml.Marshal(top)
	if err != nil {
		t.Fatalf("%v", err)
	}
	return string(edited)
}

// editAsAdvised follows the advice in message, which concerns the key parent.Content[i].
func editAsAdvised(t rapid.TB, parent *yaml.Node, i int, message string) {
	t.Helper()
	if m := adviceToWrite.FindStringSubmatch(message); m != nil {
		if written := decodeYAMLNode(t, strings.ReplaceAll(m[1], "` and `", "\n")); written.Kind == yaml.MappingNode {
			parent.Content = slices.Replace(parent.Content, i, i+2, written.Content...)
		} else {
			parent.Content[i] = written
		}
	} else if m := adviceToAdd.FindStringSubmatch(message); m != nil {
		if m[2] != "" {
			i = indexOfYAMLKey(parent, m[2])
		}
		target := parent.Content[i+1]
		target.Content = append(target.Content, decodeYAMLNode(t, m[1]).Content...)
	} else if m := adviceToRename.FindStringSubmatch(message); m != nil {
		parent.Content[i] = decodeYAMLNode(t, m[1])
	} else if m := adviceToSet.FindStringSubmatch(message); m != nil {
		parent.Content[i+1] = decodeYAMLNode(t, m[1])
	} else if adviceToRemove.MatchString(message) {
		parent.Content = slices.Delete(parent.Content, i, i+2)
	}
}

func decodeYAMLNode(t rapid.TB, document string) *yaml.Node {
	t.Helper()
	var doc yaml.Node
	if err := yaml.Unmarshal([]byte(document), &doc); err != nil {
		t.Fatalf("%q: %v", document, err)
	}
	return doc.Content[0]
}

// lookUpYAMLPath returns the key that a Problem.Key names, and the map that has it. Both are nil if there is no such key.
func lookUpYAMLPath(top *yaml.Node, dotted string) (parent, key *yaml.Node) {
	value := top
	for name := range strings.SplitSeq(dotted, ".") {
		i := indexOfYAMLKey(value, name)
		if i < 0 {
			return nil, nil
		}
		parent, key, value = value, value.Content[i], value.Content[i+1]
	}
	return parent, key
}

// indexOfYAMLKey returns the index of the named key in m.Content, or -1.
func indexOfYAMLKey(m *yaml.Node, name string) int {
	for i := 0; i+1 < len(m.Content); i += 2 {
		if m.Content[i].Value == name {
			return i
		}
	}
	return -1
}

// checkSpellingAdvice checks that the only problem of file is that subject, on line 3, is ThrottleKit's, and that the
// advice for it works.
func checkSpellingAdvice(t *testing.T, file, subject, advice string) {
	t.Helper()
	want := "`" + subject + "` is ThrottleKit's; " + advice
	_, err := Parse("f", []byte(file))
	problems, ok := errors.AsType[*Problems](err)
	if !ok || len(problems.List) != 1 || problems.List[0].Line != 3 || problems.List[0].Message != want {
		t.Fatalf("%s\ngot %v\nwant on line 3: %s", file, err, want)
	}
	mustParse(t, followAdvice(t, file, problems.List))
}

func TestAdviceForThrottleKitKeys(t *testing.T) {
	const (
		hourly  = "limit: 5, period: 1h, "
		remove  = "remove it"
		budget  = "write `limit: 7` and `period: 1m`"
		own     = "with your own values, "
		example = own + "write `limit: 100000` and `period: 1h` and `overdraft: true`"
	)
	// A | stands for the line break before the key that is ThrottleKit's.
	for _, tc := range []struct{ spec, advice string }{
		// The keys of a policy.
		{"limit: 5, |windowMs: 60000", "write `period: 1m`"},
		{"limit: 5, |windowMs: 90s", "write `period: 90s`"},
		{"strategy: gcra, limit: 5, |periodMs: 1500", "write `period: 1500ms`"},
		{"strategy: gcra, limit: 5, |periodMs: 333.25", "write `period: 333.25ms`"},
		{hourly + "|strategy: quota", remove},
		{hourly + "|prefix: api", remove},
		{"limit: 5, |resetCadence: calendar-day", "write `period: day`"},
		{"limit: 5, |resetCadence: calendar-week, weekStartsOn: 0", "write `period: week`"},
		{"limit: 5, |resetCadence: calendar-month", "write `period: month`"},
		{hourly + "|resetCadence: rolling", "write `strategy: slidingWindow`"},
		{hourly + "|resetCadence: fixed", remove},
		{"limit: 5, period: day, |offsetMinutes: 330", "write `timezone: \"+05:30\"`"},
		{"limit: 5, period: day, |offsetMinutes: -30", "write `timezone: \"-00:30\"`"},
		{"strategy: tokenBucket, " + hourly + "|capacity: 20", "write `burst: 20`"},
		{"burst: 5, |refillPerSec: 2", "write `limit: 2` and `period: 1s` and `strategy: tokenBucket`"},
		{"strategy: tokenBucket, burst: 20, |refillPerSec: 0.5", "write `limit: 0.5` and `period: 1s`"},
		{"strategy: leakyBucket, maxDelay: 1s, |ratePerSec: 5", "write `limit: 5` and `period: 1s`"},
		{"strategy: leakyBucket, " + hourly + "|maxQueueMs: 3000", "write `maxDelay: 3s`"},
		{"period: 1h, |budget: 7", "write `limit: 7`"},

		// The blocks of a policy.
		{"|tokenBudget: {budget: 7, windowMs: 60000}", budget + " and `overdraft: true`"},
		{"|fleetBudget: {budget: 7, windowMs: 60000, prefix: team, maxKeys: 9}",
			budget + " and `overdraft: true` and `counter: team` and `maxKeys: 9`"},
		{
			"|fairEscrow: {limit: 7, windowMs: 60000, weights: {gold: 3}}",
			budget + " and `fairShare: true` and `patterns: {gold: {weight: 3}}`",
		},
		{"|federatedFairEscrow: {limit: 7, windowMs: 60000, region: eu}", budget + " and `fairShare: true`"},
		{"|distributedConcurrency: {maxLimit: 64}", "write `concurrency: {limit: 64, adaptive: {min: 4}}`"},
		{hourly + "|twoTier: {batch: 5, returnIdleAfterMs: 2000}", "write `leasing: {batch: 5, returnIdleAfter: 2s}`"},
		{hourly + "|twoTier: {mode: strict}", "write `cacheDenials: false`"},
		{hourly + "|twoTier: {mode: cached-deny}", remove},
		{hourly + "|federated: {batch: 64}", "write `failOpen: false` and `leasing: {batch: 64}` and `fleetLeases: true`"},

		// Blocks that cannot be converted get an example.
		{"|tokenBudget: {budget: 7}", example},
		{"|fleetBudget: 7", example},
		{"|fairEscrow: {}", own + "write `limit: 1000` and `period: 1m` and `fairShare: true`"},
		{"|federatedFairEscrow: null", own + "write `limit: 1000` and `period: 1m` and `fairShare: true`"},
		{"|distributedConcurrency: true", own + "write `concurrency: {limit: 512, adaptive: {min: 4}}`"},
		{"concurrency: {|minLimit: 0}", own + "write `concurrency: {limit: 512, adaptive: {min: 4}}`"},
		{hourly + "|twoTier: {}", own + "write `leasing: {batch: 100}`"},
		{hourly + "|federated: true", own + "write `failOpen: false` and `leasing: {}` and `fleetLeases: true`"},

		// The keys of a window, a plan and a pattern.
		{hourly + "windows: {w: {limit: 1, |windowMs: 1000}}", "write `period: 1s`"},
		{hourly + "windows: {w: {limit: 9, |resetCadence: calendar-day}}", "write `period: day`"},
		{hourly + "windows: {w: {limit: 9, period: day, |strategy: quota}}", remove},
		{hourly + "windows: {w: {|tokenBudget: {budget: 7, windowMs: 60000}}}", budget},
		{hourly + "plans: {pro: {|budget: 7}}", "write `limit: 7`"},
		{hourly + "windows: {w: {limit: 1, period: 1s}}, plans: {pro: {windows: {w: {|budget: 7}}}}", "write `limit: 7`"},
		{"strategy: tokenBucket, " + hourly + "patterns: {ann: {|capacity: 7}}", "write `burst: 7`"},
		{"concurrency: {limit: 2, perKey: true}, plans: {pro: {|maxLimit: 7}}", "write `limit: 7`"},

		// The keys of leasing.
		{hourly + "leasing: {batch: 2, |mode: leased}", remove},
		{hourly + "leasing: {batch: 2, |windowCoupled: true}", remove},
		{hourly + "leasing: {batch: 2, |returnIdleAfterMs: 5000}", "write `returnIdleAfter: 5s`"},

		// The keys of concurrency.
		{"concurrency: {limit: 20, adaptive: {|minLimit: 2}}", "write `min: 2`"},
		{"concurrency: {limit: 20, adaptive: {algorithm: aimd, |aggregate: min}}", "write `by: min`"},
		{"concurrency: {|maxLimit: 20}", "write `limit: 20`"},
		{"concurrency: {limit: 20, |heartbeatMs: 500}", "write `heartbeat: 500ms`"},
		{"concurrency: {limit: 20, |onCoordinatorOutage: local-only}", "write `onOutage: local`"},
		{"concurrency: {limit: 20, |onCoordinatorOutage: fail-closed}", remove},
		{"concurrency: {maxLimit: 20, |minLimit: 2}", "write `concurrency: {limit: 20, adaptive: {min: 2}}`"},
		{"concurrency: {limit: 20, |minLimit: 2}", "write `concurrency: {limit: 20, adaptive: {min: 2}}`"},
		{"concurrency: {|minLimit: 2, maxLimit: 2, perKey: true}", "write `concurrency: {limit: 2, perKey: true}`"},
		{"concurrency: {|initialLimit: 8}", "write `concurrency: {limit: 512, adaptive: {min: 4, initial: 8}}`"},
		{"concurrency: {|aggregate: min}", "write `concurrency: {limit: 512, adaptive: {min: 4, algorithm: gradient2, by: min}}`"},
		{"concurrency: {maxLimit: 20, |algorithm: aimd}", "write `concurrency: {limit: 20, adaptive: {min: 4, algorithm: aimd}}`"},
		{"concurrency: {|rttWindow: 20}", "write `concurrency: {limit: 512, adaptive: {min: 4, algorithm: gradient2, rttWindow: 20}}`"},
	} {
		t.Run(tc.spec, func(t *testing.T) {
			before, after, _ := strings.Cut(tc.spec, "|")
			subject, _, _ := strings.Cut(after, ":")
			if subject == "strategy" {
				subject += ": " + quota
			}
			checkSpellingAdvice(t, nativeFile(before+"\n    "+after), subject, tc.advice)
		})
	}
}

// Whatever keys and values a policy has, it is accepted once the user has followed the advice of all its errors.
func TestAdviceIsNeverRefused(t *testing.T) {
	numbers := rapid.SampledFrom([]string{"0", "0.5", "1", "7", "100", "60000", "7200000", "1e18", "-3", "x"})
	drawPairs := func(t *rapid.T, keys ...string) (pairs []string) {
		for _, key := range rapid.SliceOfNDistinct(rapid.SampledFrom(keys), 0, 2, rapid.ID).Draw(t, "keys") {
			pairs = append(pairs, strings.ReplaceAll(key, "#", numbers.Draw(t, key)))
		}
		return pairs
	}
	property.Check(t, func(t *rapid.T) {
		pairs := drawPairs(t, "windowMs: #", "periodMs: #", "maxQueueMs: #", "refillPerSec: #", "ratePerSec: #", "offsetMinutes: #",
			"resetCadence: calendar-month", "capacity: #", "budget: #", "maxLimit: #", "tokenBudget: {budget: #, windowMs: #}",
			"fairEscrow: {limit: #, windowMs: 1000}", "twoTier: {mode: leased, batch: #}", "federated: {batch: #}",
			"distributedConcurrency: {maxLimit: #}", "leasing: {batch: 2, returnIdleAfterMs: #}", "plans: {pro: {budget: #, capacity: #}}",
			"concurrency: {maxLimit: #, heartbeatMs: #}", "windows: {w: {limit: 3, windowMs: #}}")
		pairs = append(pairs, rapid.SampledFrom([]string{
			"limit: 5", "period: 1d", "limit: 5, period: 1d", "limit: 5, period: month", "strategy: gcra, limit: 5",
			"strategy: leakyBucket, limit: 5, period: 1s", "strategy: tokenBucket", "strategy: slidingWindow, limit: 5, period: 1m",
		}).Draw(t, "native keys"))
		file := nativeFile(strings.Join(pairs, ", "))
		advised := problemsOf(file)
		if slices.ContainsFunc(advised, func(p Problem) bool { return !strings.Contains(p.Message, "is ThrottleKit's; ") }) {
			return // The file has a mistake besides its spelling.
		}
		if problems := problemsOf(followAdvice(t, file, advised)); problems != nil {
			t.Fatalf("%s\n%v\nleads to\n%v", file, advised, problems)
		}
	})
}

func problemsOf(file string) []Problem {
	_, err := Parse("f", []byte(file))
	if problems, ok := errors.AsType[*Problems](err); ok {
		return problems.List
	}
	return nil
}

func TestAdviceExplainsARefusedEquivalent(t *testing.T) {
	for spec, want := range map[string]string{
		"concurrency: {limit: 2, heartbeatMs: 100}":             "`heartbeat: 100ms` is not valid here: got \"100ms\": must be",
		"strategy: gcra, limit: 5, resetCadence: calendar-week": "`period: week` is not valid here: got \"week\": only the strategy",
		"limit: 5, period: 1d, offsetMinutes: 60":               "is not valid here: got \"+01:00\"",
		"limit: 5, period: 1d, windowMs: 60":                    "`period: 60ms` conflicts with the key `period`",
		"limit: 5, windowMs: soon":                              "`period: soon` is not valid here: got \"soon\"",
		"limit: 5, resetCadence: monthly":                       "is not valid here: got \"monthly\"",
		`period: 1m, budget: "7"`:                               "is not valid here: got \"7\"",
		"strategy: tokenBucket, period: 1m, refillPerSec: 2":    "`period: 1s` conflicts with the key `period`",
	} {
		if got := problemsOf(nativeFile(spec)); len(got) != 1 || !strings.Contains(got[0].Message, want) {
			t.Errorf("%s: got %v, want one problem with %s", spec, got, want)
		}
	}
}

func TestAdviceForSeveralProblems(t *testing.T) {
	for spec, want := range map[string][]string{
		"strategy: quota, limit: 5, resetCadence: rolling, periodMs: 1000": {"; remove", "; write `strategy", "; write `period"},
		"limit: 5, period: 1m, plans: {a: {unlimited: true, budget: 7}}":   {"unlimited", "was read as `limit: 7`"},
	} {
		got := problemsOf(nativeFile(spec))
		if !slices.EqualFunc(got, want, func(p Problem, part string) bool { return strings.Contains(p.Message, part) }) {
			t.Errorf("%s: got %v, want problems with %q", spec, got, want)
		}
	}
}

func TestAdviceForTopLevelKeys(t *testing.T) {
	checkSpellingAdvice(t, "version: 2\n\nlimiters: {p: {limit: 5, period: 1m}}\n", "limiters", "write `policies`")
	for _, key := range []string{"defaults", "capture", "replay"} {
		checkSpellingAdvice(t, nativeFile("limit: 5, period: 1m")+key+": {enabled: true}\n", key, "remove it")
	}
}

// A user who moves a policy of ThrottleKit into a native file and follows all advice gets what the adapter returns.
func TestAdviceAgreesWithAdapter(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		entry := drawLimiter(t, "a", true)
		want := mustParse(t, "limiters:\n"+entry)
		want[0].ThrottleKit, want[0].ApplicationRefunds = Origin{}, false // No key of the entry stands for these.
		has := func(key string) bool { return strings.Contains(entry, key+":") }
		if c := &want[0].Concurrency; c.Adaptive() && !has("aggregate") && !slices.ContainsFunc(estimatorKeys, has) {
			*c = c.WithProbing() // The advice has the native estimator, unless the entry tunes ThrottleKit's.
		}
		if got := followAllAdvice(t, "policies:\n"+entry); !equalPolicies(got, want) {
			t.Fatalf("the advice for\n%s\nleads to\n%s\nbut the adapter returns\n%s", entry, Format(got), Format(want))
		}
	})
}

// TestOtherAdvice follows each message of the native parser that says what to write, add or remove.
func TestOtherAdvice(t *testing.T) {
	const (
		hourly = "limit: 5, period: 1h"
		gcra   = hourly + ", strategy: gcra"
		shares = hourly + ", fairShare: true"
		slots  = "concurrency: {limit: 8}"
		second = ", windows: {second: {limit: 1, period: 1s}}"
	)
	adaptive := func(options string) string { return "concurrency: {limit: 8, adaptive: {" + options + "}}" }
	check := func(t *testing.T, file, want string) {
		t.Helper()
		if _, err := Parse("f", []byte(file)); err == nil {
			t.Fatalf("the file is accepted as it is:\n%s", file)
		}
		if got := followAllAdvice(t, file); !equalPolicies(got, mustParse(t, want)) {
			t.Errorf("the advice for\n%s\nleads to\n%s\nwant\n%s", file, Format(got), want)
		}
	}
	for _, tc := range []struct{ spec, want string }{
		// The message says what to write.
		{"limit: 5, period: second", "limit: 5, period: 1s"},
		{"limit: 5, period: minute", "limit: 5, period: 1m"},
		{"limit: 5, period: hourly", hourly},
		{hourly + ", blockFor: hour", hourly + ", blockFor: 1h"},
		{"strategy: gcra, limit: 5, period: hour", gcra},
		{"strategy: gcra, limit: 5, period: day", "strategy: gcra, limit: 5, period: 1d"},
		{"strategy: tokenBucket, limit: 5, period: week", "strategy: tokenBucket, limit: 5, period: 7d"},
		{"strategy: slidingWindow, limit: 5, period: month", "strategy: slidingWindow, limit: 5, period: 30d"},
		{"strategy: slidingWindowLog, limit: 5, period: quarter", "strategy: slidingWindowLog, limit: 5, period: 91d"},
		{"strategy: gcra, limit: 5, period: year, timezone: UTC", "strategy: gcra, limit: 5, period: 365d"},

		// The message says what to add.
		{slots + ", plans: {pro: {limit: 9}}", "concurrency: {limit: 8, perKey: true}, plans: {pro: {limit: 9}}"},
		{slots + ", patterns: {ann: {limit: 9}}", "concurrency: {limit: 8, perKey: true}, patterns: {ann: {limit: 9}}"},

		// The message says what to remove.
		{hourly + ", shadow: null", hourly},
		{hourly + ", limit: 5", hourly},
		{hourly + ", burst: 2, buckets: 2, maxDelay: 1s, timezone: UTC, weekStartsOn: monday, billingPeriods: true", hourly},
		{"limit: 5, period: day, anchor: 5, weekStartsOn: monday, billingPeriods: true", "limit: 5, period: day"},
		{gcra + ", anchor: 5, buckets: 2", gcra},
		{slots + ", burst: 2", slots},
		{hourly + ", windows: {second: {limit: 1, period: 1s, burst: 2}}", hourly + second},
		{hourly + ", leasing: {lowWater: 1, returnIdleAfter: 1s}", hourly + ", leasing: {}"},
		{hourly + ", leasing: {batch: 2, orderCost: 5, strandPenalty: 5}", hourly + ", leasing: {batch: 2}"},
		{adaptive("by: min, rttWindow: 5"), adaptive("")},
		{"concurrency: {limit: 8, perKey: true, adaptive: {}}", "concurrency: {limit: 8, perKey: true}"},
		{gcra + ", fleetLeases: true, counter: team", gcra},
		{hourly + ", blockFor: 1m, leasing: {}, fleetLeases: true", hourly + ", blockFor: 1m"},
		{hourly + second + ", leasing: {batch: 2}", hourly + second},
		{hourly + ", counter: team, leasing: {}", hourly + ", counter: team"},
		{hourly + ", leasing: never, fleetLeases: true", hourly + ", leasing: never"},
		{hourly + ", strategy: leakyBucket, maxDelay: 1s, leasing: {}", hourly + ", strategy: leakyBucket, maxDelay: 1s"},
		{"limit: 5, period: month, billingPeriods: true, counter: team", "limit: 5, period: month, billingPeriods: true"},
		{shares + second + ", counter: team, blockFor: 1m, fleetLeases: true, leasing: {}", shares},
		{slots + ", overdraft: true, cacheDenials: false, failOpen: false, leasing: never", slots},
		{hourly + second + ", plans: {pro: {unlimited: true, windows: {second: {limit: 2}}}}",
			hourly + second + ", plans: {pro: {unlimited: true}}"},

		// The message suggests another key.
		{"limt: 5, peroid: 1h", hourly},
		{hourly + ", windows: {second: {limit: 1, priod: 1s}}", hourly + second},
		{hourly + ", plans: {pro: {Limit: 9}}", hourly + ", plans: {pro: {limit: 9}}"},
		{
			hourly + second + ", plans: {pro: {windows: {secnod: {limit: 2}}}}",
			hourly + second + ", plans: {pro: {windows: {second: {limit: 2}}}}",
		},
		{hourly + ", leasing: {bacth: 2}", hourly + ", leasing: {batch: 2}"},
		{hourly + ", throttlekit: {blok: twoTier}", hourly + ", throttlekit: {block: twoTier}"},
		{"concurency: {limit: 8}", slots},
		{"concurrency: {limits: 8}", slots},
		{adaptive("inital: 2"), adaptive("initial: 2")},

		// The message suggests another value.
		{"limit: 5, period: 3600", hourly},
		{hourly + ", strategy: leakyBucket, maxDelay: 0.5", hourly + ", strategy: leakyBucket, maxDelay: 500ms"},
		{"concurrency: {limit: 8, heartbeat: 2}", "concurrency: {limit: 8, heartbeat: 2s}"},
		{hourly + ", strategy: GCRA", gcra},
		{hourly + ", onMaxKeys: alow", hourly + ", onMaxKeys: allow"},
		{hourly + ", leasing: nevr", hourly + ", leasing: never"},
		{hourly + ", leasing: {sizing: EOQ, orderCost: 5}", hourly + ", leasing: {sizing: eoq, orderCost: 5}"},
		{"limit: 5, period: week, weekStartsOn: Sunday", "limit: 5, period: week, weekStartsOn: sunday"},
		{"concurrency: {limit: 8, onOutage: locl}", "concurrency: {limit: 8, onOutage: local}"},
		{adaptive("by: medain, algorithm: AIMD"), adaptive("by: median, algorithm: aimd")},
	} {
		t.Run(tc.spec, func(t *testing.T) { check(t, nativeFile(tc.spec), nativeFile(tc.want)) })
	}
	check(t, "version: 1\n"+nativeFile(hourly), nativeFile(hourly))
	check(t, "version: 2\npolices: {p: {"+hourly+"}}\n", nativeFile(hourly))
	check(t, "domains: {d: {user: {polcy: p}, path: {deny: minute}}}\n", "domains: {d: {user: {policy: p}, path: {deny: 1m}}}\n")
}
