package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/edge"
)

func hourlyLimit(n int) string {
	return fmt.Sprintf("version: 2\npolicies:\n  api: {strategy: fixedWindow, limit: %d, period: 1h}\n", n)
}

// accessLines returns n lines of nginx's log for a user.
func accessLines(n int, user string) string {
	return strings.Repeat(`192.0.2.1 - `+user+` [01/Jan/2026:12:00:00 +0000] "GET / HTTP/1.1" 200 5 "-" "curl"`+"\n", n)
}

func TestReplayWithoutCluster(t *testing.T) {
	old, wanted := fileOf(t, "old.yaml", hourlyLimit(5)), fileOf(t, "new.yaml", hourlyLimit(3))
	base := []string{"policy", "preview", "-f", wanted, "--against", old, "--addr", refusing(t)}
	replay := func(log string, args ...string) result {
		return tkcoordStdin(t, strings.NewReader(log), append(append(base, "--replay", "-", "--replay-policy", "api"), args...)...)
	}
	log := accessLines(6, `\x1B[2J\xE2\x80\xAE`+strings.Repeat("x", 60)) + accessLines(2, "bob")

	r := replay(log+"junk\n"+accessLines(1, "-"), "--replay-key", "user", "--max-skipped", "1")
	r.wants(t, exitDone, `warning: stdin:9: the line is neither JSON nor .*\n`)
	_, report, _ := strings.Cut(r.stdout, "\nreplayed ")
	for _, want := range []string{
		"8 requests from 2026-01-01T12:00:00Z", "newly denied:  2 (25.00%)", "1 -> 3", `api     \x1b[2J\u202exxx`, "empty counts",
		"not replayed: 1 request on malformed lines", "not replayed: 1 request without the field of the key (user)", "spread evenly",
	} {
		if !strings.Contains(report, want) {
			t.Errorf("the report lacks %q:\n%s", want, r.stdout)
		}
	}
	for line := range strings.Lines(report) {
		if len(line) > terminalWidth+1 {
			t.Errorf("this line is too long: %s", line)
		}
	}

	const prefix = `tkcoord: policy preview: `
	for _, c := range []struct {
		log, args string
		code      int
		stderr    string
	}{
		{log, "--max-newly-denied 2 --max-newly-allowed 0", exitDone, ""},
		{log, "--max-newly-denied 25% --detailed-exitcode", exitNo, ""},
		{log, "--max-newly-denied 24.9% --detailed-exitcode", exitOverBound, prefix + `2 \(25.00%\) of 8 requests are newly denied, .*\n`},
		{log, "--max-newly-denied 1", exitOverBound, prefix + `.* and --max-newly-denied is 1\n`},
		{log, "--max-newly-denied 101%", exitUsage, prefix + `invalid argument .*\n`},
		{"", "--max-newly-denied 0", exitFailed, prefix + `no request could be replayed.*\n`},
		{log + `{"op":"dropped","count":1}`, "--max-newly-denied 9", exitFailed, prefix + `the replay is inconclusive: .*\n`},
		{log + "junk", "--max-newly-denied 9 --max-skipped 1", exitDone, `warning: .*\n`},
		{log, "--replay-policy apu", exitFailed, prefix + `--replay-policy: neither the old nor the new policies have "apu"\n`},
		{log, "--replay-key {user", exitUsage, prefix + `--replay-key: .*\n`},
		{accessLines(1, "a"), "--replay-key usr", exitFailed, `warning: stdin:1: an access log has no field "usr", .*\n.*understood.*\n`},
	} {
		t.Run(c.args, func(t *testing.T) { replay(c.log, strings.Fields(c.args)...).wants(t, c.code, c.stderr) })
	}
	tkcoord(t, append(base, "--max-newly-denied", "0")...).wants(t, exitUsage, prefix+`--max-newly-denied needs --replay .*\n`)

	t.Run("interrupted", func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		never, end := io.Pipe()
		defer end.Close()
		var stdout, stderr strings.Builder
		stdin := readerFunc(func(p []byte) (int, error) { stop(); return never.Read(p) })
		code := run(ctx, append(base, "--replay", "-"), stdin, &stdout, &stderr)
		result{code, stdout.String(), stderr.String()}.wants(t, exitFailed, prefix+`interrupted\n`)
	})
}

// A log that is not understood fails the command, with or without a bound, and also beside a long log
// that is understood.
func TestReplayFailsUnlessLogsAreUnderstood(t *testing.T) {
	const (
		message   = "2026/01/01 12:00:00 [notice] 1#1: start worker processes\n"
		noAddress = `[2026-01-01T12:00:00.000Z] "GET / HTTP/1.1" 200 - 0 5 3 2 "-" "curl" "id" "shop" "192.0.2.1:80"` + "\n"
	)
	policies, some := fileOf(t, "api.yaml", hourlyLimit(5)), accessLines(10, "ann")
	base := []string{
		"policy", "preview", "-f", policies, "--against", policies, "--replay-policy", "api",
		"--replay", fileOf(t, "long.log", accessLines(2000, "ann")), "--replay", "-",
	}
	for name, c := range map[string]struct{ log, args, problem string }{
		"an empty log":            {"", "", ""},
		"messages and requests":   {message + some, "", ""},
		"a last line that is cut": {accessLines(99, "ann") + some[:20], "", ""},
		"anonymous requests":      {some + accessLines(90, "-"), "--replay-key user", ""},
		"an unknown format":       {"junk\n", "", "stdin was not understood"},
		"an unknown part":         {some + "junk\n" + strings.Repeat(message, 200), "", "stdin was not understood"},
		"missing addresses":       {some + noAddress, "", "stdin was not understood"},
		"unknown members":         {some + `{"time":1767268800,"login":"ann"}`, "--replay-key user", "stdin was not understood"},
		"only messages":           {message, "", "stdin has no requests"},
		"no key":                  {noAddress, "--replay-key user", "no request in stdin has the fields of a key"},
		"no cost":                 {some, "--replay-cost referer", `no request in any access log has the field "referer"`},
	} {
		t.Run(name, func(t *testing.T) {
			code, stderr := exitDone, `(warning: .*\n)?`
			if c.problem != "" {
				code, stderr = exitFailed, stderr+`tkcoord: policy preview: `+c.problem+`.*\n`
			}
			for _, bound := range []string{"", " --max-newly-denied 0"} {
				tkcoordStdin(t, strings.NewReader(c.log), append(base, strings.Fields(c.args+bound)...)...).wants(t, code, stderr)
			}
		})
	}
}

// A key keeps its override from the cluster, also if the log has only its pseudonym.
func TestReplayWithKeyRecords(t *testing.T) {
	c := startReal(t, 1, hourlyLimit(5))
	c.on("key", "set", "api", "vip", "--limit", "100").wants(t, exitDone, "")
	wanted, secret := fileOf(t, "new.yaml", hourlyLimit(3)), fileOf(t, "secret", "s3cret\n")
	for vip, args := range map[string][]string{"vip": nil, edge.Pseudonym([]byte("s3cret"), "vip"): {"--pseudonym-secret-file", secret}} {
		log := fileOf(t, "access.log", accessLines(4, vip)+accessLines(4, "bob"))
		r := c.on(append([]string{
			"policy", "preview", "-f", wanted, "--replay", log, "--replay-policy", "api", "--replay-key", "user", "-o", "json",
		}, args...)...)
		r.wants(t, exitDone, "")
		var got previewReport
		r.json(t, &got)
		if p := got.Replay; len(got.Changes) != 1 || p.KeyRecords != 1 || p.NewlyDenied != 1 || p.Keys[0].Key != "bob" {
			t.Errorf("got %s, want only bob to be denied", r.stdout)
		}
	}
}

func TestReplayProgress(t *testing.T) {
	logs, err := openLogs(t.Context(), []string{fileOf(t, "a.log", "ab\n\n"), fileOf(t, "b.log", "cd\n\n")}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer logs.close()
	logs.readers(&trafficlog.Mapping{})[0].Next()
	if got, want := logs.progress(), "replaying [====================                    ] 50% of 0.0 MiB"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestReplayDescriptorWithSpaces(t *testing.T) {
	for text, valid := range map[string]bool{"a=b c={c}": false, "a=b, c={c}": false, "a=b c,d={d}": true, "a=b%20c={c}": true} {
		f := replayFlags{domain: "edge", descriptors: []string{text}}
		if _, err := f.mapping(); (err == nil) != valid {
			t.Errorf("%s: got the error %v", text, err)
		}
	}
}
