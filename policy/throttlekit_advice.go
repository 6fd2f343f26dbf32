package policy

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

// This file has the errors for a key of ThrottleKit in a native file, and for the reverse.

// A speller returns the "key: value" pairs that say in a native file what the field e says in a file of ThrottleKit.
// There are none if the field has to go. isForeign is false if e is not a key that only ThrottleKit has.
type speller func(e *field) (pairs []string, isForeign bool)

// A respelling is one of ThrottleKit's keys in a native file, with the fields that say the same in the native format.
type respelling struct {
	parent  *path // the path of the map that has the key
	key     string
	line    int
	subject string   // the key, with its value if only that is ThrottleKit's
	pairs   []string // the fields, as "key: value"
	fields  []field
	// isExample is true if the key is a block whose values could not be converted.
	isExample bool
	// conflict describes a pair whose key the map already has with another value, or is empty.
	conflict string
}

// respell replaces each of ThrottleKit's keys in the section by its native spelling. The rest of the parser then checks the file
// as it would be if the user had followed the advice, and reportRespellings rejects the file in the end.
func (m section) respell(spell speller) {
	var native []field
	first := len(m.respellings)
	for i := range m.node.fields {
		e := &m.node.fields[i]
		pairs, isForeign := spell(e)
		if !isForeign {
			native = append(native, *e)
			continue
		}
		if m.node.find("strategy") == nil { // The default strategy has no use for the keys that accompany these rates.
			pairs = append(pairs, strategyOfRate[e.key]...)
		}
		r := respelling{parent: m.at, key: e.key, line: e.line, subject: e.key, pairs: pairs}
		if e.key == "strategy" {
			r.subject += ": " + e.node.value
		}
		if slices.Contains(throttleKitBlocks, e.key) {
			_, r.isExample = convertBlock(e)
		}
		m.respellings = append(m.respellings, r)
	}
	m.node.fields = native
	for i := first; i < len(m.respellings); i++ {
		m.respellings[i].addTo(m.node)
	}
}

// addTo adds the fields of r to the map n. It leaves out a pair whose key n already has, and notes if the values differ.
func (r *respelling) addTo(n *node) {
	var kept []string
	for _, pair := range r.pairs {
		// The parser reports the line of each value, so the pair must seem to be on the line of the key that it replaces.
		parsed, _ := (&fileParser{isNative: true}).parseYAML([]byte(pair))
		parsed.moveToLine(r.line)
		for _, e := range parsed.fields {
			switch existing := n.find(e.key); {
			case existing == nil:
				kept, r.fields, n.fields = append(kept, pair), append(r.fields, e), append(n.fields, e)
			case existing.node.kind == mapping || existing.node.value != e.node.value:
				r.conflict = fmt.Sprintf("its equivalent `%s` conflicts with the key `%s`: remove one of the two", pair, e.key)
			}
		}
	}
	r.pairs = kept
}

// moveToLine sets the line of n and of everything in it.
func (n *node) moveToLine(line int) {
	n.line = line
	for i := range n.fields {
		n.fields[i].line = line
		n.fields[i].node.moveToLine(line)
	}
}

// reportRespellings records a problem for each key that respell has replaced. If the parser has refused the native spelling, the
// problem gives that refusal instead of advice that would fail.
func (t *fileParser) reportRespellings() {
	found := slices.Clone(t.problems.List)
	for _, r := range t.respellings {
		at, isRefused := r.parent.to(r.key), false
		for i, e := range r.fields {
			native := r.parent.to(e.key).String()
			for j, p := range found {
				if isWithin(p.Key, native) {
					message := fmt.Sprintf("`%s` is ThrottleKit's, and its equivalent `%s` is not valid here: %s",
						r.subject, r.pairs[i], p.Message)
					t.problems.List[j], isRefused = Problem{File: p.File, Line: r.line, Key: at.String(), Message: message}, true
				}
			}
		}
		parent := r.parent.String()
		switch isParentRefused := slices.ContainsFunc(found, func(p Problem) bool { return isWithin(parent, p.Key) }); {
		case isRefused:
		case r.conflict != "":
			t.reject(r.line, at, "`%s` is ThrottleKit's, and %s", r.subject, r.conflict)
		case isParentRefused && len(r.pairs) > 0:
			t.reject(r.line, at, "`%s` is ThrottleKit's, and was read as `%s`", r.subject, strings.Join(r.pairs, "` and `"))
		default:
			t.rejectSpelling(r.line, at, r.subject, r.pairs, r.isExample)
		}
	}
}

// isWithin reports whether the formatted path key equals parent, or names a value inside it.
func isWithin(key, parent string) bool { return key == parent || strings.HasPrefix(key, parent+".") }

// strategyOfRate has the pair that selects the only strategy which has the given key in a file of ThrottleKit.
var strategyOfRate = map[string][]string{"refillPerSec": {"strategy: tokenBucket"}, "ratePerSec": {"strategy: leakyBucket"}}

// rejectSpelling records that subject is ThrottleKit's, and must be replaced by pairs. If isExample is true, their values
// are not the user's.
func (t *fileParser) rejectSpelling(line int, at *path, subject string, pairs []string, isExample bool) {
	advice := "write `" + strings.Join(pairs, "` and `") + "`"
	switch {
	case len(pairs) == 0:
		advice = "remove it"
	case isExample:
		advice = "with your own values, " + advice
	}
	t.reject(line, at, "`%s` is ThrottleKit's; %s", subject, advice)
}

// rejectThrottleKitFile records a problem for each of ThrottleKit's keys at the top level of a file, and reports whether there is any.
func (m section) rejectThrottleKitFile() bool {
	problems := m.problems.count()
	for _, e := range m.node.fields {
		switch e.key {
		case "limiters":
			m.rejectSpelling(e.line, m.at.to(e.key), e.key, []string{"policies"}, false)
		case "defaults", "capture", "replay":
			m.rejectSpelling(e.line, m.at.to(e.key), e.key, nil, false)
		}
	}
	return m.problems.count() > problems
}

// policySpelling is the speller for a policy.
func policySpelling(e *field) ([]string, bool) {
	if e.key != localConcurrency && slices.Contains(throttleKitBlocks, e.key) {
		pairs, _ := convertBlock(e)
		return pairs, true
	}
	return limitSpelling(e)
}

// windowSpelling is the speller for one of a policy's windows, which has the policy's overdraft.
func windowSpelling(e *field) ([]string, bool) {
	if e.key == tokenBudget || e.key == fleetBudget {
		pairs, _ := convertBlock(e)
		return pairs[:2], true // the limit and the period
	}
	return limitSpelling(e)
}

// limitSpelling is the speller for the keys that describe a limit.
func limitSpelling(e *field) ([]string, bool) {
	switch e.key {
	case "strategy":
		return nil, e.node.value == quota
	case "prefix":
		return nil, true
	case "windowMs", "periodMs":
		return []string{"period: " + formatAsDuration(e)}, true
	case "maxQueueMs":
		return []string{"maxDelay: " + formatAsDuration(e)}, true
	case "refillPerSec", "ratePerSec":
		return []string{"limit: " + formatValue(e), "period: 1s"}, true
	case "offsetMinutes":
		minutes, _ := plainNumber(e.node.value)
		return []string{"timezone: " + formatOffset(int32(min(max(minutes, -maxOffsetMinutes), maxOffsetMinutes)))}, true
	case "resetCadence":
		return cadenceSpelling(e.node.value), true
	}
	return sizeSpelling(e)
}

// cadenceSpelling returns the pairs that replace the given value of resetCadence.
func cadenceSpelling(cadence string) []string {
	period := node{value: strings.TrimPrefix(cadence, "calendar-")}
	switch _, isCalendar := calendarKindOf(&period); {
	case isCalendar:
		return []string{"period: " + period.value}
	case cadence == rolling:
		return []string{"strategy: " + string(SlidingWindow)}
	case cadence == "fixed":
		return nil
	}
	return []string{"period: " + strconv.Quote(clip(cadence))}
}

// sizeSpelling is the speller for a plan or a pattern.
func sizeSpelling(e *field) ([]string, bool) {
	switch e.key {
	case "budget", "maxLimit":
		return []string{"limit: " + formatValue(e)}, true
	case "capacity":
		return []string{"burst: " + formatValue(e)}, true
	}
	return nil, false
}

// leasingSpelling is the speller for the value of leasing.
func leasingSpelling(e *field) ([]string, bool) {
	if e.key == "returnIdleAfterMs" {
		return []string{"returnIdleAfter: " + formatAsDuration(e)}, true
	}
	return nil, e.key == "mode" || e.key == "windowCoupled"
}

// concurrencySpelling is the speller for a concurrency block that has none of the keys of an adaptive limit. Whoever writes
// only maxLimit means a fixed limit.
func concurrencySpelling(e *field) ([]string, bool) {
	switch {
	case e.key == "heartbeatMs":
		return []string{"heartbeat: " + formatAsDuration(e)}, true
	case e.key == "onCoordinatorOutage" && e.node.value == "local-only":
		return []string{"onOutage: " + localInOutage}, true
	case e.key == "maxLimit":
		return sizeSpelling(e)
	}
	return nil, e.key == "onCoordinatorOutage"
}

// adaptiveSpelling is the speller for the value of adaptive.
func adaptiveSpelling(e *field) ([]string, bool) {
	native, isForeign := map[string]string{"minLimit": "min", "initialLimit": "initial", "aggregate": "by"}[e.key]
	return []string{native + ": " + formatValue(e)}, isForeign
}

// rejectThrottleKitConcurrency records a problem if the value of concurrency has ThrottleKit's keys of an adaptive limit, and
// reports whether it does. Those keys move into a map of their own, so the advice for them replaces the whole block.
func (m section) rejectThrottleKitConcurrency() bool {
	for i := range m.node.fields {
		e := &m.node.fields[i]
		tunesEstimator := slices.Contains(estimatorKeys, e.key) && m.node.find("limit") == nil
		if e.key != "minLimit" && e.key != "initialLimit" && e.key != "aggregate" && !tunesEstimator {
			continue
		}
		block := field{key: localConcurrency, node: *m.node}
		block.node.fields = slices.Clone(m.node.fields)
		if limit := block.node.find("limit"); limit != nil { // The advice must keep a limit that already has its native name.
			limit.key = "maxLimit"
		}
		if m.node.find("aggregate") != nil || m.node.find("onCoordinatorOutage") != nil {
			block.key = distributedConcurrency
		}
		pairs, isExample := convertBlock(&block)
		m.rejectSpelling(e.line, m.at, e.key, pairs, isExample)
		return true
	}
	return false
}

// blockExamples has a native spelling for each block, for the case that its own keys cannot be converted.
var blockExamples = map[string][]string{
	tokenBudget:            {"limit: 100000", "period: 1h", "overdraft: true"},
	fleetBudget:            {"limit: 100000", "period: 1h", "overdraft: true"},
	fairEscrow:             {"limit: 1000", "period: 1m", "fairShare: true"},
	federatedFairEscrow:    {"limit: 1000", "period: 1m", "fairShare: true"},
	localConcurrency:       {"concurrency: {limit: 512, adaptive: {min: 4}}"},
	distributedConcurrency: {"concurrency: {limit: 512, adaptive: {min: 4}}"},
	twoTier:                {"leasing: {batch: 100}"},
	federated:              {"failOpen: false", "leasing: {}", "fleetLeases: true"},
}

// convertBlock returns the pairs that one of ThrottleKit's blocks adds to a policy, or an example if the block is invalid.
func convertBlock(e *field) (pairs []string, isExample bool) {
	t := &fileParser{pools: map[[2]string]string{}}
	b, p := newSection(t, &e.node, config, e.line), Policy{}
	perKey := e.node.find("perKey") // It is not ThrottleKit's, but users combine it with minLimit.
	switch e.key {
	case tokenBudget, fleetBudget:
		b.readBudget(&p, e.key)
		if prefix := b.prefix(); prefix != nil && e.key == fleetBudget {
			p.Counter = prefix.node.value
		}
	case fairEscrow, federatedFairEscrow:
		b.readFairEscrow(&p, e.key)
	case twoTier:
		b.readTwoTier(&p)
	case federated:
		b.readFederated(&p)
	default:
		b.find("perKey")
		p.Kind, p.Concurrency = Concurrency, b.readThrottleKitConcurrency(e.key)
		p.Concurrency.PerKey = perKey != nil && perKey.node.value == "true" && !p.Concurrency.Adaptive()
		has := func(key string) bool { return e.node.find(key) != nil }
		isTuned := has("aggregate") || slices.ContainsFunc(estimatorKeys, has)
		if p.Concurrency.Adaptive() && !isTuned { // The author has not asked for ThrottleKit's estimator.
			p.Concurrency = p.Concurrency.WithProbing()
		}
	}
	if t.problems.count() > 0 || e.node.kind != mapping {
		return blockExamples[e.key], true
	}
	return (&writer{settings(p)}).pairs(), false
}

// formatAsDuration returns the value of e, which may be a number of ms, as a duration. The parser refuses the result if the
// value is neither that nor a duration.
func formatAsDuration(e *field) string {
	if ms, ok := plainNumber(e.node.value); ok && ms >= 0 && ms <= float64(escrow.MaxPeriod) {
		return FormatPeriod(ms)
	}
	return formatValue(e)
}

// formatValue returns the value of e in YAML. A value that is not a scalar becomes an empty string, which the parser refuses too.
func formatValue(e *field) string {
	if e.node.kind == number || plainKey.MatchString(e.node.value) && plainKind(e.node.value) == text {
		return clip(e.node.value)
	}
	return strconv.QuoteToASCII(clip(e.node.value))
}

// nativeKeyProblem is the format of the error for a key for which isNativeOnly is true.
const nativeKeyProblem = "`%s` needs tkcoord's own format: remove it, convert the file with tkcoord policy convert, and add it there"

// nativeOnlyKeys lists the keys that change how a native policy limits requests, and that ThrottleKit does not have at
// the same place. ThrottleKit ignores unknown keys, but whoever writes one of these relies on it.
var nativeOnlyKeys = []string{
	"maxDelay", "timezone", "billingPeriods", "overdraft", "fairShare", "counter", "plans", "patterns", "windows", "blockFor", "shadow",
	"maxKeys", "onMaxKeys", "cacheDenials", "failOpen", "leasing", "fleetLeases", "perKey", "adaptive", "heartbeat",
	"onOutage", "returnIdleAfter", "sizing", "orderCost", "strandPenalty", "policies", "domains",
}

// isNativeOnly reports whether key, which the map with the name parent does not have in ThrottleKit, belongs to the
// native format.
func isNativeOnly(parent, key string) bool {
	if parent == twoTier && key == "adaptive" { // ThrottleKit accepts this key, and native leasing has none of that name.
		return false
	}
	return slices.Contains(nativeOnlyKeys, key) || key == "limit" && (parent == localConcurrency || parent == distributedConcurrency)
}
