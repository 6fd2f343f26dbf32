package rpc_test

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/policy"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// contractPolicies has the policies of contractFile in the native format, and one whose maxKeys ThrottleKit's files
// cannot express.
var contractPolicies = func() string {
	file, err := policy.Parse("contract.yaml", []byte(contractFile))
	if err != nil {
		panic(err)
	}
	return string(policy.Format(file.Policies)) + "  few: {limit: 5, period: 10s, maxKeys: 2, throttlekit: {strategy: fixedWindow}}\n"
}()

// contractFile has a policy of each kind that these tests use.
const contractFile = `version: 1
limiters:
  bucket: { strategy: tokenBucket, capacity: 4, refillPerSec: 2 }
  spaced: { strategy: gcra, limit: 10, period: 10s, burst: 3 }
  window: { strategy: fixedWindow, limit: 5, period: 10s }
  strict:
    strategy: fixedWindow
    limit: 5
    period: 10s
    twoTier: { mode: strict }
  cached:
    strategy: fixedWindow
    limit: 5
    period: 10s
    twoTier: { mode: cached-deny }
  leased:
    strategy: fixedWindow
    limit: 50
    period: 10s
    twoTier: { batch: 10, windowCoupled: true }
  global:
    strategy: fixedWindow
    limit: 20
    period: 10s
    federated: { batch: 4 }
  other:
    strategy: fixedWindow
    limit: 7
    period: 1m
    federated: { batch: 1 }
  tokens:
    tokenBudget: { budget: 100, windowMs: 60000 }
  fleet:
    fleetBudget: { budget: 1000, windowMs: 60000 }
  slots:
    concurrency: { minLimit: 2, maxLimit: 2 }
  both:
    strategy: fixedWindow
    limit: 2
    period: 10s
    concurrency: { minLimit: 4, maxLimit: 4 }
`

// The file testdata/calls.txt is a script of calls with their exact replies, including wrappers and
// default values. The clocks stand still between calls. A follower must give the same replies as
// the leader.
func TestCalls(t *testing.T) {
	t.Parallel() // The test mostly waits.
	t.Run("one node", func(t *testing.T) {
		c := startNodes(t, 1, contractPolicies, nil)
		runScript(t, c.nodes[0], *update)
	})
	t.Run("a follower of three", func(t *testing.T) {
		c := startNodes(t, 3, contractPolicies, nil)
		runScript(t, c.follower(), false)
	})
}

const scriptFile = "testdata/calls.txt"

// runScript makes the calls of the script at a node and compares the replies.
func runScript(t *testing.T, n *testNode, update bool) {
	data, err := os.ReadFile(scriptFile)
	if err != nil {
		t.Fatal(err)
	}
	var got bytes.Buffer
	p := player{node: n, leases: map[string]string{}}
	for line := range strings.Lines(string(data)) {
		if strings.HasPrefix(line, "  ") {
			continue // a reply
		}
		got.WriteString(line)
		line = strings.TrimSpace(line)
		if line != "" && line[0] != '#' {
			got.WriteString(p.play(t, line))
		}
	}
	if update {
		if err := os.WriteFile(scriptFile, got.Bytes(), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	compareLines(t, got.String(), string(data))
}

// compareLines reports lines that differ.
func compareLines(t *testing.T, got, want string) {
	t.Helper()
	g, w := strings.Split(got, "\n"), strings.Split(want, "\n")
	call := ""
	for i := range max(len(g), len(w)) {
		var a, b string
		if i < len(g) {
			a = g[i]
		}
		if i < len(w) {
			b = w[i]
		}
		if !strings.HasPrefix(a, "  ") {
			call = a
		}
		if a != b {
			t.Errorf("%s:%d: %s\n got %s\nwant %s", scriptFile, i+1, call, strings.TrimSpace(a), strings.TrimSpace(b))
		}
	}
}

// A player executes the script. It gives the lease IDs of slots the stable names L1, L2 and so on.
type player struct {
	node *testNode
	// leases maps lease IDs to their names.
	leases map[string]string
}

var leaseIDs = regexp.MustCompile(`[0-9a-f]+-[0-9a-f]{32}`)

// play executes one line of the script, which is a method name followed by a JSON request, and
// returns the indented reply. A line such as "pass 1s" advances the clock instead.
func (p *player) play(t *testing.T, line string) string {
	t.Helper()
	method, arg, _ := strings.Cut(line, " ")
	if method == "pass" {
		d, err := time.ParseDuration(arg)
		if err != nil {
			t.Fatal(err)
		}
		p.node.of.advanceClock(d)
		return ""
	}
	for id, name := range p.leases {
		arg = strings.ReplaceAll(arg, `"`+name+`"`, `"`+id+`"`)
	}
	service := throttlekitv1.RateLimiter_ServiceDesc.ServiceName
	if method == "Reserve" {
		service = throttlekitv1.Fleet_ServiceDesc.ServiceName
	}
	req, res := newMessage(t, method+"Request"), newMessage(t, method+"Response")
	if err := protojson.Unmarshal([]byte(arg), req); err != nil {
		t.Fatalf("%s: %v", line, err)
	}
	if err := p.node.conn.Invoke(t.Context(), "/"+service+"/"+method, req, res); err != nil {
		s := status.Convert(err)
		return fmt.Sprintf("  %s: %s\n", s.Code(), s.Message())
	}
	text := leaseIDs.ReplaceAllStringFunc(compact(t, res), func(id string) string {
		if p.leases[id] == "" {
			p.leases[id] = fmt.Sprintf("L%d", len(p.leases)+1)
		}
		return p.leases[id]
	})
	return "  " + text + "\n"
}

func newMessage(t *testing.T, name string) proto.Message {
	t.Helper()
	m, err := protoregistry.GlobalTypes.FindMessageByName(protoreflect.FullName("throttlekit.v1." + name))
	if err != nil {
		t.Fatal(err)
	}
	return m.New().Interface()
}

// compact writes a message as JSON with all its fields, in one line. It leaves out additions to the contract
// that are zero: they are not on the wire.
func compact(t *testing.T, m proto.Message) string {
	t.Helper()
	b, err := protojson.MarshalOptions{EmitUnpopulated: true, UseProtoNames: true}.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	if err := json.Compact(&out, b); err != nil { // The whitespace of protojson varies between builds.
		t.Fatal(err)
	}
	return strings.NewReplacer(
		`,"delay_ms":"0"`, "", `,"reason":"REASON_UNSPECIFIED"`, "", `,"parts":[],"binding_part":0,"binding_policy":""`, "",
	).Replace(out.String())
}
