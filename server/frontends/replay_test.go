package frontends

import (
	"encoding/json"
	"fmt"
	"slices"
	"sort"
	"strings"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/policy"
)

// A recorded is a request or a settlement that a world has sent.
type recorded struct {
	at int64
	// request has no parts in a settlement.
	request request
	isEnvoy bool
	// reservation is the reservation that the request has made, or that the settlement ends. It may be nil.
	reservation *reservation
	costs       []int64
}

// trafficLog returns the recorded traffic as lines of a log. A replay has no operations on keys and no faults, so a new
// reference decides the requests again, and each line has that decision. Requests that a log cannot express are left out.
func (w *world) trafficLog() (lines []string) {
	ref, names, replayed := newReference(), map[*reservation]string{}, map[*reservation]*reservation{}
	for _, x := range w.traffic {
		ref.advance(x.at, x.at)
		q, line := x.request, object{"time": x.at}
		switch {
		case replayed[x.reservation] != nil:
			ref.settle(replayed[x.reservation], x.costs)
			line["op"], line["reservation"], line["costs"] = "settle", names[x.reservation], x.costs
		case q.parts == nil, q.mode == eachOf, q.mode == incurred, q.has(isLocal):
			continue
		default:
			d, v := ref.decide(q)
			line["allowed"], line["shadow"] = d.Allowed, d.Shadow
			describeRequest(line, q, x.isEnvoy)
			if v != nil {
				name := fmt.Sprint("r", len(lines))
				line["reservation"] = name
				if x.reservation != nil {
					names[x.reservation], replayed[x.reservation] = name, v
				}
			}
		}
		text, _ := json.Marshal(line) // An object holds only strings, numbers and further objects.
		lines = append(lines, string(text))
	}
	return lines
}

// describeRequest adds a request to a line of a log. If isEnvoy is true, it uses descriptors where a log can.
func describeRequest(line object, q request, isEnvoy bool) {
	var parts, descriptors []object
	for _, p := range q.parts {
		parts = append(parts, partJSON(p, q.mode))
		entry := object{"key": ruleName(p.policy.name, p.plan, prepaidRule), "value": p.key}
		descriptors = append(descriptors, object{"entries": []object{entry}})
	}
	cost := q.parts[0].cost
	switch {
	case isEnvoy && q.mode == allOf && !slices.ContainsFunc(q.parts, func(p part) bool { return p.cost != cost }):
		line["domain"], line["descriptors"], line["hits_addend"] = envoyDomain, descriptors, cost
	case q.isDebit():
		line["op"], line["parts"] = "meter", parts
	case q.mode == reserve:
		line["op"], line["parts"], line["ttl_ms"] = "reserve", parts, q.ttl.Milliseconds()
	default:
		line["parts"], line["any_of"] = parts, q.mode == anyOf
	}
}

// checkReplay replays the traffic so far under the root's policies, and fails if any decision differs from the reference's.
func (w *world) checkReplay() {
	w.t.Helper()
	file, err := policy.Parse("policies", []byte(policyFile(w.policies, false)))
	if err != nil {
		w.t.Fatal(err)
	}
	lines := w.trafficLog()
	// differs reports whether the replay of the first n lines skips a request or decides one differently.
	differs := func(n int) bool {
		log := trafficlog.NewReader("log", strings.NewReader(strings.Join(lines[:n], "\n")+"\n"), &trafficlog.Mapping{})
		sorter := trafficlog.NewSorter([]*trafficlog.Reader{log}, trafficlog.SortOptions{BufferSize: 1 << 20})
		report, err := replay.Run(w.t.Context(), replay.Config{Changes: policy.Preview(file.Policies, file.Policies, true)}, sorter)
		if err != nil {
			w.t.Fatal(err)
		}
		requests := int64(strings.Count(strings.Join(lines[:n], ""), `"allowed"`))
		return report.Mismatched > 0 || report.Recorded != requests || report.DeniedAfter != report.DeniedBefore
	}
	if !differs(len(lines)) {
		return
	}
	last := sort.Search(len(lines), func(i int) bool { return differs(i + 1) })
	w.logf("replay this log:\n%s", strings.Join(lines[:last+1], "\n"))
	w.fatalf("the replay skips the last line of the log, or decides it differently")
}
