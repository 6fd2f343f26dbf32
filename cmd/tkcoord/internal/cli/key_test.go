package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

var manyRecords = flag.Int("records", 0, "run TestManyKeyRecords with this number of key records")

const keyPolicies = `version: 2
policies:
  reports: {limit: 10, period: month, plans: {pro: {limit: 100}}}
  copy: {limit: 10, period: month, plansFrom: copy, plans: {pro: {limit: 100}}}
  traffic: {strategy: fixedWindow, limit: 100000000, period: 1m}
  strict: {strategy: gcra, limit: 100000000, period: 1m, leasing: never}
`

// A bad command line gets a usage error that names the fault, before any node is asked.
func TestKeyCommandLines(t *testing.T) {
	for args, want := range map[string]string{
		"topup p k -3":                    "AMOUNT: got -3, want a whole number from 1 to",
		"refund p k -- -3":                "AMOUNT: got -3, want",
		"topup p k 0":                     "AMOUNT: got 0, want",
		"topup p k 99999999999999999999":  "AMOUNT: got 99999999999999999999, want",
		"topup p k 1 --reference=":        "want a reference that is not empty",
		"refund p k 1 --charged-at soon":  "want Unix milliseconds",
		"pause p k 2h":                    "want a duration from 1ms to 1h",
		"revoke p k":                      "--reference is required",
		"topup p k":                       "want POLICY, KEY and AMOUNT",
		"set p k --limit 0":               "to deny all requests, use tkcoord key block",
		"set p k --limit -5":              "--limit: got -5, want 1 to",
		"set p k":                         "nothing to set",
		"set p k --expires -1h":           "--expires: got \"-1h\"",
		"block p k --for 0s":              `--for: got "0s"`,
		"set p k --period-start 5":        "needs both --period-start and --period-end",
		"unset p k --only limti":          "--only: got \"limti\", want some of exception,",
		"list p --plan pro --no-plan":     "want either --plan",
		"unset p k --event-time noon":     `--event-time: got "noon"`,
		"unset p k --window=":             "want a window that is not empty",
		"topup p k 1 --window=":           "want a window that is not empty",
		"revoke p k --reference=\xff":     "in valid UTF-8",
		"list p --limit 0":                "--limit: got 0",
		"import p a.jsonl --file b.jsonl": "want one",
	} {
		tkcoord(t, strings.Fields("key "+args)...).wants(t, exitUsage, ".*"+regexp.QuoteMeta(want)+".*\n")
	}
}

// keyLines returns n lines in the form and the order in which an export writes them.
func keyLines(n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, `{"key":"customer-%07d",`, i)
		switch i % 100 {
		case 0:
			b.WriteString(`"unlimited":true,"blocked":true,"blocked_until":"2090-01-01T00:00:00.000Z","note":"<ü>"}` + "\n")
		case 1:
			b.WriteString(`"limit":7,"blocked":true,"expires_at":"2090-01-01T00:00:00.001Z"}` + "\n")
		default:
			b.WriteString(`"plan":"pro"}` + "\n")
		}
	}
	return b.String()
}

func TestKeyImportAndExport(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, keyPolicies)
	on := func(stdin string, args ...string) result {
		t.Helper()
		return tkcoordStdin(t, strings.NewReader(stdin), append(args, "--addr", c.members[0].addresses().GRPC, "--timeout", "30s")...)
	}
	wantOutput := func(r result, want string) {
		t.Helper()
		if r.code != exitDone || r.stdout != want {
			t.Fatalf("got %d, %.300q and %q; want %.300q", r.code, r.stdout, r.stderr, want)
		}
	}
	lines := keyLines(1500)
	for bad, want := range map[string]string{
		`{"key":"x","plan":"gold"}`:            `.*gold.*pro.*`,
		`{"key":"x","limit":0}`:                `limit: got 0.*`,
		`{"key":"x","limit":1e30}`:             `limit: got the number 1e30.*`,
		`{"key":"x","limti":1}`:                `unknown field "limti"`,
		`{"key":"x"}`:                          `want either .*`,
		`{"limit":1}`:                          `the field key is missing`,
		`{"key":"x","limit":1} {}`:             `want one JSON object`,
		`{"key":"customer-0000000","limit":1}`: `the key "customer-0000000" is also in line 1`,
	} {
		on(lines+"\n"+bad, "key", "import", "reports").wants(t, exitFailed,
			"tkcoord: key import: line 1502: "+want+"; nothing was imported\n")
	}
	on("", "key", "import", "nope").wants(t, exitFailed, `.*nope.*\n`)
	wantOutput(on(lines, "key", "import", "reports", "--dry-run"), "checked 1500 records, and imported none\n")
	wantOutput(on("", "key", "export", "reports"), "")

	on("", "operator", "bounds", "set", "--max-state-bytes", "1100KiB").wants(t, exitDone, "")
	on(lines, "key", "import", "reports").wants(t, exitFailed,
		`.*--max-state-bytes.*; lines 1 to 1000 were imported, and no later line was.*\n`)
	on("", "operator", "bounds", "set", "--max-state-bytes", "16MiB").wants(t, exitDone, "")
	wantOutput(on(lines, "key", "import", "reports"), "imported 1500 records, 500 changed\n")
	wantOutput(on("", "key", "export", "reports"), lines)
	var listed jsonv1.KeyPage
	on("", "key", "list", "reports", "--prefix", "customer-00001", "--limit", "30", "-o", "json").json(t, &listed)
	if len(listed.Keys) != 30 || listed.Keys[0].Reason != "BLOCKED" || listed.Keys[2].Limit != 100 {
		t.Errorf("the list is %+v", listed.Keys)
	}

	// A long key is exported under its shortened name, which is imported as the same key.
	longKey, file := strings.Repeat("z", 200), filepath.Join(t.TempDir(), "z.jsonl")
	on("", "key", "set", "reports", longKey, "--limit", "3").wants(t, exitDone, "")
	wantOutput(on("", "key", "export", "reports", file, "--prefix", "z"), "exported 1 record to "+file+"\n")
	on("", "key", "import", "copy", file).wants(t, exitDone, "")
	var report jsonv1.KeyStatus
	on("", "key", "get", "copy", longKey, "-o", "json").json(t, &report)
	if report.Key != escrow.KeyOf(longKey) || report.Limit != 3 {
		t.Errorf("got %+v", report)
	}

	// With the secret, the audit log gets the pseudonym that the application uses, and never the key.
	on("", "key", "topup", "reports", "ann@example.com", "1",
		"--pseudonym-secret-file", fileOf(t, "secret", "s3cret\n")).wants(t, exitDone, "")
	audit := on("", "audit", "--action", "key topup").stdout
	if !strings.Contains(audit, edge.Pseudonym([]byte("s3cret"), "ann@example.com")) || strings.Contains(audit, "ann@") {
		t.Errorf("the audit log has:\n%s", audit)
	}
	// The CLI is an application like any other if it has no identity.
	on("", "key", "reset", "--yes", "reports", "ann@example.com").wants(t, exitDone, "")
	if n := c.series(`tkcoord_key_changes_total{action="reset",audited="false"}`); n != 1 {
		t.Errorf("the metric counts %d resets, want 1", n)
	}
}

// Three real processes import, list and export many records, while an edge sends requests. The leader
// is killed during the import, and all nodes restart from their snapshots before the export.
func TestManyKeyRecords(t *testing.T) {
	if *manyRecords == 0 {
		t.Skip("takes minutes: run with -records 1000000")
	}
	c := startChildren(t, []string{"a", "b", "c"}, keyPolicies, "--max-state-bytes", "4GiB")
	admin, lines := newAdmins(t, c), keyLines(*manyRecords)
	timed := func(args ...string) string {
		t.Helper()
		begin := time.Now()
		r := tkcoord(t, append(args, "--addr", strings.Join(c.addresses(), ","), "--timeout", "1m",
			"--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key)...)
		r.wants(t, exitDone, "")
		t.Logf("%s took %v", strings.Join(args[:2], " "), time.Since(begin).Round(time.Millisecond))
		return r.stdout
	}
	// awaitLogged waits until every node has written the text since its last start.
	awaitLogged := func(text string) {
		for _, n := range c.nodes {
			for deadline := time.Now().Add(5 * time.Minute); !strings.Contains(n.out.String(), text); time.Sleep(time.Second) {
				if time.Now().After(deadline) {
					t.Fatalf("node %s has not logged %q", n.name, text)
				}
			}
		}
	}
	// withTraffic runs f while an edge sends strict and leased requests, all of which must be admitted.
	withTraffic := func(f func()) {
		cfg := edge.DefaultConfig()
		cfg.UnavailableAfter = testTimeout
		e := openEdge(t, c, fmt.Sprint("edge-", time.Now().UnixNano()), newAdmissions(), cfg)
		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup
		for _, policy := range []string{"traffic", "strict"} {
			running.Go(func() {
				var slowest time.Duration
				for ; ctx.Err() == nil; time.Sleep(2 * time.Millisecond) {
					begin := time.Now()
					if d, err := e.Limiter(policy).Check(t.Context(), "k", 1); !d.Allowed {
						t.Errorf("a request under %s got %+v, %v", policy, d, err)
						return
					}
					slowest = max(slowest, time.Since(begin))
				}
				t.Logf("the slowest request under %s took %v", policy, slowest.Round(time.Millisecond))
			})
		}
		defer running.Wait()
		defer stop()
		f()
	}

	leader, file := c.named(t, admin.leader(t)), fileOf(t, "in.jsonl", lines)
	withTraffic(func() {
		imported := make(chan struct{})
		go func() {
			defer close(imported)
			timed("key", "import", "reports", file)
		}()
		for !t.Failed() && !strings.Contains(leader.out.String(), fmt.Sprintf("customer-%07d", *manyRecords/2)) {
			time.Sleep(time.Second) // The leader logs the keys of each batch, so its output is large.
		}
		leader.kill()
		<-imported
	})
	for _, n := range c.nodes {
		n.kill()
		n.args = append(n.args, "--snapshot-threshold", "8", "--snapshot-interval", "5s")
		n.start()
	}
	awaitLogged("ready node=") // The nodes serve nothing until they have replayed the import.
	withTraffic(func() { awaitLogged("snapshot written") })
	for _, n := range c.nodes {
		n.kill()
		n.args = n.args[:len(n.args)-4]
		n.start()
		within(t, n.name+" restores its snapshot", func() bool { return strings.Contains(n.out.String(), "restored from snapshot") })
	}
	awaitLogged("ready node=")
	withTraffic(func() {
		timed("key", "export", "reports", file)
		if got := strings.Count(timed("key", "list", "reports"), "\n"); got != 1+*manyRecords {
			t.Errorf("the list has %d lines, want a header and %d keys", got, *manyRecords)
		}
	})
	if exported, err := os.ReadFile(file); err != nil || string(exported) != lines {
		t.Errorf("the export of %d bytes differs from the import of %d bytes: %v", len(exported), len(lines), err)
	}
	timed("operator", "digest", "-o", "json")
}

// key get shows every window of a policy, and the block that the policy has imposed.
func TestKeyGetShowsWindowsAndBlock(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, `version: 2
policies:
  login: {strategy: gcra, limit: 9, period: 24h, blockFor: 15m, windows: {hour: {strategy: slidingWindowLog, limit: 1, period: 1h}}}
`)
	on := func(args ...string) result {
		return tkcoord(t, append(args, "--addr", c.members[0].addresses().GRPC, "--timeout", "30s")...)
	}
	on("key", "set", "login", "ann", "--window", "hour", "--limit", "2").wants(t, exitDone, "")
	on("check", "login", "ann", "--repeat", "3")
	got := on("key", "get", "login", "ann").stdout
	for _, want := range []string{`blocked +until .*, for exceeding the limit`, `now +denied \(BLOCKED\)`, `hour +2 +2 +0 `} {
		if !regexp.MustCompile(want).MatchString(got) {
			t.Errorf("key get: got\n%s\nwant a match of %s", got, want)
		}
	}
}

func TestParseLongDuration(t *testing.T) {
	for text, wantHours := range map[string]float64{"72h": 72, "30d": 720, "0.5d": 12, "0d": 0, "-1d": 0, "d": 0, "1e9d": 0, "NaNd": 0} {
		if d, ok := parseLongDuration(text); ok != (wantHours > 0) || ok && d.Hours() != wantHours {
			t.Errorf("%s: got %v, %t, want %v hours", text, d, ok, wantHours)
		}
	}
}

// commandRunner returns a function that runs a command against the node at addr, and returns its standard output. What the
// command prints must match the pattern want.
func commandRunner(t *testing.T, addr string) func(stdin, command, want string) string {
	return func(stdin, command, want string) string {
		t.Helper()
		args := append(strings.Fields(command), "--addr", addr, "--timeout", "30s")
		r := tkcoordStdin(t, strings.NewReader(stdin), args...)
		if !regexp.MustCompile("(?s)" + want).MatchString(r.stdout + r.stderr) {
			t.Fatalf("%s: got %q and %q, want %q", command, r.stdout, r.stderr, want)
		}
		return r.stdout
	}
}

// A customer pays twice, and draws on a prepaid balance in between.
func TestCommandsOfSubscription(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "version: 2\npolicies:\n  api: {limit: 10, period: month, billingPeriods: true}\n"+
		"  credits: {limit: 0, period: never}\n")
	run := commandRunner(t, c.members[0].addresses().GRPC)
	setPeriod := func(start time.Time) string {
		return fmt.Sprintf("key set api ann --period-start %d --period-end %s", start.Unix(), start.AddDate(0, 0, 20).Format(time.RFC3339))
	}
	first, second := setPeriod(time.Now().Add(-time.Hour)), setPeriod(time.Now())
	run("", first, `remaining +10\n.*period +from 2.* to 2`)
	run("", "check api ann --cost 7", `yes +10 +3 `)
	run("", first, `changed 0 records.*remaining +3\n`)
	run("", "key refund api ann 2 --charged-at 2100-02-01T00:00:00Z", "which is not after now")

	run("", "key topup credits ann 5", `remaining +5\n`)
	run("", "check api ann credits ann --cost 4", `\nNO `)
	run("", "check api ann credits ann --cost 4 --any", `\nyes `)

	run("", second, `remaining +10\n`)
	run("", "key list api --previous", `\nann .* 7\n`)
	run("", "key unset api ann --only period", "changed 1 record")
	run("", strings.Replace(second, "api", "credits", 1), "billingPeriods: true")
}

// Each top-up without --reference gets a reference of its own, which revokes it.
func TestTopUpGeneratesReference(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "policies: {credits: {limit: 0, period: never}}")
	run := commandRunner(t, c.members[0].addresses().GRPC)
	printed := run("", "key topup credits ann 5", `^added 5 units \(reference cli-\w+\)\n`)
	var second struct{ Reference string }
	if err := json.Unmarshal([]byte(run("", "key topup credits ann 7 -o json", `"remaining": ?12\b`)), &second); err != nil {
		t.Fatal(err)
	}
	run("", "key revoke credits ann --reference "+regexp.MustCompile(`cli-\w+`).FindString(printed), "took back 5 units")
	run("", "key topup credits ann 7 --reference "+second.Reference, `^no change: .*remaining +7\n`)
}

// A new run would generate another reference, and so could add the units twice.
func TestTopUpWithUnknownOutcomeNamesReference(t *testing.T) {
	t.Parallel()
	references := make(chan string, 1)
	c := startCluster(t, 1, grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		var req tkcoordv1.TopUpKeyRequest
		err := stream.RecvMsg(&req)
		select {
		case references <- req.Reference:
		default: // The call is a retry.
		}
		return cmp.Or(err, errors.New("the response was lost"))
	}))
	r := c.on("key", "topup", "credits", "ann", "5")
	if len(references) == 0 {
		t.Fatalf("the node has received no top-up: %+v", r)
	}
	wantSays(t, r, exitFailed, "run the command again with --reference "+<-references)
}

func TestCommandsOfAllowanceAndBalance(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "policies: {api: {limit: 1000, period: never, then: credits}, credits: {limit: 0, period: never}}")
	run := commandRunner(t, c.members[0].addresses().GRPC)
	run("", "key topup api ann 50", "lifetime allowance")
	run("", "key set credits ann --limit 50", "prepaid balance")
	run("", "key topup credits ann 50", `remaining +50\n`)
	run("", "check api ann --cost 1030", `yes \(30 from the balance\) +1000 +20 `)
	run("", "key refund api ann 10", "--charged-at is required")
	run("", "key refund api ann 10 --charged-at 0", "has nothing to refund")
	run("", "key refund api ann 10 --charged-at now",
		`gave back 10 units, 10 of them to the balance.*drawn +20 .*balance +30 in credits\nremaining +30\n`)
	run("", "check api ann --cost 30", `yes `)
	run("", "key get api ann", `INSUFFICIENT_BALANCE.*top\sup\sthe\sbalance.*key\stopup`)
	run("", "policy delete credits --yes --forget-usage credits", `there would be no policy "credits"`)
}

// A key with a limit of 0 is told to top up only under a prepaid balance.
func TestAdviceForKeyWithoutUnits(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "policies: {trial: {limit: 0, period: never, plans: {pro: {limit: 5}}}, credits: {limit: 0, period: never}}")
	run := commandRunner(t, c.members[0].addresses().GRPC)
	run("", "key get credits ann", `balance\sis\sempty.*key\stopup`)
	run("", "key get trial ann", `Give\sthe\skey\sa\splan.*key\sset`)
	run("", "key set trial ann --plan pro", `remaining +5\n`)
	run("", "check trial ann --cost 5", `yes `)
	run("", "key get trial ann", `lifetime\sallowance\sof\s5.*key\sset`)
	run("", "key unset trial ann", `Give\sthe\skey\sa\splan.*key\sset`)
}

// Billing and support staff change one customer, and neither undoes the other's changes.
func TestPartsOfKeyRecord(t *testing.T) {
	t.Parallel()
	const spec = "limit: 10, period: month, billingPeriods: true, plans: {pro: {limit: 100}}, windows: {day: {limit: 5, period: 1d}}}\n"
	c := startReal(t, 1, "version: 2\npolicies:\n  api: {"+spec+"  a,b: {plansFrom: 'a,b', "+spec+"  copy: {plansFrom: copy, "+spec)
	run := commandRunner(t, c.members[0].addresses().GRPC)
	exactly := func(text string) string { return "^" + regexp.QuoteMeta(text) + "\n$" }
	run("", "key set api,nope ann --plan pro", `nope.*unknown policy`)
	run("", "key get ann", `api +no .*None of these policies knows the key "ann"`)
	const period = `"period_start":"2023-11-14T22:13:20.000Z","period_end":"2023-12-14T22:13:20.000Z"`
	run("", `key set api,a\,b ann --plan pro --expires 2091-01-01T00:00:00Z --period-start 1700000000 --period-end 1702592000000 `+
		"--event-time 1700000000", "changed 2 records")
	run("", "audit --action a,b", "a,b ann plan=pro")
	run("", "key set api ann --limit 150 --expires 2090-01-01T00:00:00Z", `plan +pro, until 2091.*exception +limit 150, until 2090`)
	run("", "key set api ann --window day --limit 7", `limit +150,.*limit 7 in the window day\n`)
	run("", "key topup api ann 2 --window day", `remaining +150\n.*day +7 +0 +9 `)
	run("", "key topup api@day ann 2", `"day" as the window`)
	run("", "key block api ann --note fraud", `because +fraud.*tkcoord\skey\sunblock`)
	run("", "key set api ann --plan pro --note paid --event-time 2023-01-01T00:00:00Z", "ignored for api ann: plan, .*2023-11-14")
	run("", "audit --action api", `api ann note="paid" event_time`)
	run("", "key get ann", `a,b +yes +pro +100 .*api +yes +pro +150 .*BLOCKED.*copy +no `)

	const line = `{"key":"ann","plan":"pro","plan_expires_at":"2091-01-01T00:00:00.000Z","limit":150,"blocked":true,"block_note":"fraud",` +
		`"expires_at":"2090-01-01T00:00:00.000Z","windows":{"day":{"limit":7}},` + period + `,"note":"paid"}`
	run(run("", "key export api", exactly(line)), "key import copy", "1 changed")
	run("", "key export copy", exactly(line))
	for _, fields := range []string{
		`"blocked":false,"unlimited":false`, `"blocked":true,"blocked_until":"2020-01-01T00:00:00Z"`,
		`"blocked_until":"2090-01-01T00:00:00Z"`, period, `"plan":"","event_time":1699999999999`,
	} {
		run(`{"key":"ann",`+fields+"}", "key import api", "0 changed")
	}
	run("", "key unset copy ann --window day", `limit +150,.*day +5 `)
	run("", "key set copy ann --expires never", `plan +pro\n.*limit 150, until 2090`)
	run("", "key unset copy ann --only exception", `limit +100, from the plan pro`)
	run("", "key set copy ann --plan pro --expires 2020-02-01T00:00:00Z --event-time 2020-01-01T00:00:00Z", `limit +10, from the policy`)
	run("", "key unset api ann", "blocks and periods stay")
	run("", "key export api", exactly(`{"key":"ann","blocked":true,"block_note":"fraud",`+period+`,"note":"paid"}`))
}

func TestCommandsForDenialByWindow(t *testing.T) {
	r := keyText{Reason: "LIMIT", Windows: []jsonv1.KeyStatus{{Window: "day", Allowed: true}, {Window: "minute"}}}
	if got := r.commandsText(); !strings.Contains(got, "tkcoord key set") || !strings.Contains(got, "--window minute") {
		t.Errorf("got %q", got)
	}
}

func TestKeysOfADependentPolicy(t *testing.T) {
	t.Parallel()
	const source = "reports: {concurrency: {limit: 1, perKey: true}, plans: {pro: {limit: 5}}}"
	exports := func(keys string) string {
		return source + ", exports: {period: 3650d, plans: {pro: {limit: 500}}, " + keys + "}"
	}
	c := startReal(t, 1, "version: 2\npolicies: {"+source+"}")
	c.on("key", "set", "reports", "acme", "--plan", "pro", "--expires", "2h").wants(t, exitDone, "")
	c.applyText(t, exports("limit: 1"), "--yes").wants(t, exitFailed, "(?s).*`plansFrom: reports`.*`plansFrom: exports`.*")
	c.applyText(t, exports("limit: 5, plansFrom: reports"), "--yes").wantOutput(t, `stored under "reports" apply immediately`)
	c.on("key", "get", "exports", "acme").wantOutput(t, `500, from the plan pro in the key's record under reports .* plan pro, until 2`)
	c.on("key", "list", "exports", "--plan", "pro").wantOutput(t, `acme 500 plan pro`)
	c.on("key", "set", "exports", "acme", "--plan", "pro").wants(t, exitFailed, `.*the policy "reports", which stores the plans.*\n`)
	c.on("key", "unset", "exports", "acme").wants(t, exitDone, `(?s)warning: the key "acme" keeps the plan pro, because "reports".*`)

	c.on("key", "set", "exports", "bob", "--limit", "7").wants(t, exitDone, "")
	c.on("key", "block", "reports", "bob", "--note", "fraud").wants(t, exitDone, "")
	c.on("key", "get", "exports", "bob").wantOutput(t, `blocked until it is unblocked under reports because fraud .* lift the block there`)
	if r := c.on("key", "export", "exports"); r.stdout != `{"key":"bob","limit":7}`+"\n" {
		t.Errorf("the export is %q, want only the policy's own record", r.stdout)
	}

	lower, log := "version: 2\npolicies: {"+exports("limit: 3, plansFrom: reports")+"}", accessLines(4, "acme")+accessLines(4, "eve")
	var got previewReport
	c.on("policy", "preview", "-f", fileOf(t, "new.yaml", lower), "--replay", fileOf(t, "access.log", log), "--replay-policy", "exports",
		"--replay-key", "user", "-o", "json").json(t, &got)
	if p := got.Replay; p.NewlyDenied != 1 || p.Keys[0].Key != "eve" {
		t.Errorf("got %+v, want only eve to be denied", p)
	}
}

func TestEmptyKeyListNamesAll(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"))
	n.startReady()
	n.wantRemaining("reports", 9)
	n.operate("key", "list", "reports").wants(t, exitDone, `.*Add --all .*\n`)
	n.operate("key", "list", "reports", "--all").wants(t, exitDone, "")
	n.operate("key", "set", "reports", "bob", "--limit", "5").wants(t, exitDone, "")
	n.operate("key", "list", "reports").wants(t, exitDone, "")
}
