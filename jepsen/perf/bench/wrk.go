package bench

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

//go:embed wrk.lua
var wrkScript []byte

// wrkBodies is the number of request bodies from which wrk draws. Their keys follow the contender's distribution.
const wrkBodies = 2 * strictKeys

// A wrkResult is what wrk.lua prints.
type wrkResult struct {
	Requests, Failures int
	// Micros is the duration of the run, and PercentileMicros has the percentiles 0 to 99 of the latency.
	Micros           int64
	PercentileMicros []int64
}

// enterWrk adds a contender that sends the checks of httpChecks from wrk. The ratio of the two shows how much the benchmark's own HTTP
// client lowers its result.
func (t *contest) enterWrk(ctx context.Context, c *Config, r *Report, cl *cluster) error {
	if c.Wrk == "" {
		r.Skipped = append(r.Skipped, noWrk)
		return nil
	}
	addresses, err := cl.listeners(ctx, "api")
	if err != nil {
		return err
	}
	// Each thread of wrk has the same number of connections.
	x := t.add(wrkChecks, checkCallers-checkCallers%len(addresses), cl.cpu, nil)
	scriptPath, bodiesPath := filepath.Join(c.Dir, "wrk.lua"), filepath.Join(c.Dir, "wrk-bodies")
	x.runProgram = func(ctx context.Context, d time.Duration) (sample, error) {
		cmd := exec.CommandContext(ctx, c.Wrk, "--threads", fmt.Sprint(len(addresses)), "--connections", fmt.Sprint(x.callers),
			"--duration", fmt.Sprint(math.Ceil(d.Seconds())), "--script", scriptPath, "http://"+addresses[0]+"/v1/check", bodiesPath)
		cmd.Env = append(os.Environ(), "ADDRESSES="+strings.Join(addresses, " "))
		return runWrk(cmd, x.cpu)
	}
	var bodies bytes.Buffer
	keys, draw := x.traffic.names(), x.traffic.draws(1)
	for range wrkBodies {
		fmt.Fprintln(&bodies, checkBody(strictPolicy, keys[draw()]))
	}
	return errors.Join(os.WriteFile(scriptPath, wrkScript, 0o600), os.WriteFile(bodiesPath, bodies.Bytes(), 0o600))
}

// runWrk runs wrk with its script, and fails unless all checks are allowed. The latencies of the sample are percentiles.
func runWrk(cmd *exec.Cmd, cpu func() time.Duration) (sample, error) {
	cpuBefore := cpu()
	output, err := cmd.CombinedOutput()
	var result wrkResult
	if err == nil {
		_, text, _ := bytes.Cut(output, []byte("result: "))
		err = json.Unmarshal(text, &result)
	}
	if err == nil && result.Failures > 0 {
		err = errDenied
	}
	if err != nil {
		return sample{}, fmt.Errorf("%w\n%s", err, output)
	}
	s := sample{ops: result.Requests, took: time.Duration(result.Micros) * time.Microsecond, cpu: cpu() - cpuBefore}
	for _, micros := range result.PercentileMicros {
		s.latencies = append(s.latencies, time.Duration(micros)*time.Microsecond)
	}
	return s, nil
}
