package bench

import (
	"context"
	"embed"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Clients is the name of the measurement of the packages for Python and TypeScript. It installs programs, so it is not
// part of the default run, and it replaces only its own table of the performance page.
const Clients = "clients"

// The libraries with which the packages are compared, and the web frameworks, as pip and npm name their versions.
var (
	pythonPeers = []string{"limits==5.8.0", "redis==8.2.1", "slowapi==0.1.10", "fastapi==0.171.0", "uvicorn[standard]==0.59.1"}
	nodePeers   = []string{"rate-limiter-flexible@11.7.1", "ioredis@6.2.0", "express@5.3.0"}
)

//go:embed callers
var callerScripts embed.FS

// A clientLoad is one row of the table of clients.
type clientLoad struct {
	name    string
	callers int
	// argv is relative to the directory in which the clients are installed.
	argv []string
	// isApp is true if argv starts an appProcess, and false if it starts a callerProcess.
	isApp bool
}

// A measurable is the process of a clientLoad.
type measurable interface {
	// measure returns a sample whose processor time is that of the process.
	measure(ctx context.Context, callers int, d time.Duration) (sample, error)
	stop()
}

// clientLoads returns the rows of the table, with each package next to its peer.
func clientLoads() (loads []clientLoad) {
	// The scripts take the library as their first argument.
	add := func(runtime, peer string, callers int, interpreter, script string, args ...string) {
		if callers > 1 {
			runtime += fmt.Sprintf(", %d callers", callers)
		}
		load := func(name, library string) clientLoad {
			argv := append([]string{interpreter, "callers/" + script, library}, args...)
			return clientLoad{runtime + ": " + name, callers, argv, strings.HasPrefix(script, "app.")}
		}
		loads = append(loads, load("tkcoord", "tkcoord"), load(peer+" with Redis", "redis"))
	}
	const python = "venv/bin/python"
	add("Python, blocking", "`limits`", 1, python, "caller.py", "blocking")
	add("Python, asyncio", "`limits`", 1, python, "caller.py", "asyncio")
	add("Python, asyncio", "`limits`", checkCallers, python, "caller.py", "asyncio")
	add("FastAPI", "slowapi", checkCallers, python, "app.py")
	add("Node.js", "rate-limiter-flexible", 1, "node", "caller.mjs")
	add("Node.js", "rate-limiter-flexible", checkCallers, "node", "caller.mjs")
	add("Express", "rate-limiter-flexible", checkCallers, "node", "app.mjs")
	return loads
}

// clients measures the processor time that a check costs the calling process.
func (c *Config) clients(ctx context.Context, r *Report) error {
	if c.Redis == "" {
		r.Skipped = append(r.Skipped, "the clients, which are compared with "+noRedis)
		return nil
	}
	if c.Wrk == "" {
		r.Skipped = append(r.Skipped, "the clients, whose applications are loaded by "+noWrk)
		return nil
	}
	dir := filepath.Join(c.Dir, "installed")
	if err := installClients(ctx, dir); err != nil {
		return err
	}
	r.Others = slices.Concat(r.Others, []string{outputOf(ctx, "python3", "--version"), "Node.js " + outputOf(ctx, "node", "--version")})
	for _, peer := range slices.Concat(pythonPeers, nodePeers) {
		r.Others = append(r.Others, strings.NewReplacer("==", " ", "@", " ").Replace(peer))
	}
	single := *c
	single.Nodes, single.standalone = 1, true
	cl, err := startCluster(ctx, &single, Clients, "--api=127.0.0.1:0", "--insecure")
	if err != nil {
		return err
	}
	defer cl.stop()
	addresses, err := cl.listeners(ctx, "api")
	if err != nil {
		return err
	}
	redis, err := startRedis(ctx, c, "redis", false)
	if err != nil {
		return err
	}
	defer redis.stop()
	rows, err := c.measureClients(ctx, dir, []string{
		"TKCOORD_URLS=http://" + strings.Join(addresses, ",http://"), "BENCH_REDIS=redis://" + redis.clients[0],
		"BENCH_POLICY=" + strictPolicy, fmt.Sprint("BENCH_LIMIT=", strictLimit), fmt.Sprint("BENCH_KEYS=", strictKeys),
	})
	r.Rows = append(r.Rows, rows...)
	return err
}

// measureClients lets all loads take turns, and returns the round with the median processor time of each.
func (c *Config) measureClients(ctx context.Context, dir string, env []string) (rows []Row, _ error) {
	loads := clientLoads()
	callers, samples := make([]measurable, len(loads)), make([][]sample, len(loads))
	for i, load := range loads {
		start := c.startCaller
		if load.isApp {
			start = c.startApp
		}
		started, err := start(ctx, dir, env, load.argv)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", load.name, err)
		}
		defer started.stop()
		callers[i] = started
	}
	for range c.Rounds {
		for i, load := range loads {
			// In the first turn, which does not count, the connections are opened.
			var s sample
			for range 2 {
				var err error
				s, err = callers[i].measure(ctx, load.callers, c.Duration)
				if err != nil {
					return nil, fmt.Errorf("%s: %w", load.name, err)
				}
			}
			samples[i] = append(samples[i], s)
		}
	}
	for i, load := range loads {
		rows = append(rows, median(samples[i], (*sample).cpuPerOp).row(load.name, "checks/s", 1, "CPU of the caller, not of the servers"))
	}
	return rows, nil
}

// installClients installs the packages of this repository, their peers and the scripts of the callers in dir.
func installClients(ctx context.Context, dir string) error {
	if err := os.CopyFS(dir, callerScripts); err != nil {
		return err
	}
	root := outputOf(ctx, "git", "rev-parse", "--show-toplevel")
	typescript := filepath.Join(root, "clients/typescript")
	npmInstall := []string{"npm", "install", "--prefix=.", "--install-links", "--ignore-scripts", "--no-audit", "--no-fund", typescript}
	for _, argv := range [][]string{
		{"python3", "-m", "venv", "venv"},
		append([]string{"venv/bin/python", "-m", "pip", "install", "--quiet", filepath.Join(root, "clients/python")}, pythonPeers...),
		{"npm", "ci", "--prefix", typescript, "--ignore-scripts", "--no-audit", "--no-fund"},
		{"npm", "run", "--prefix", typescript, "prepack"},
		append(npmInstall, nodePeers...),
	} {
		cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
		cmd.Dir = dir
		if output, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%q: %w\n%s", argv, err, output)
		}
	}
	return nil
}

// A callerProcess runs a script of the directory callers. For each input line with a number of concurrent
// callers and a duration in ms, the script sends checks, and prints a JSON object whose times are in seconds.
type callerProcess struct {
	cmd     *exec.Cmd
	input   io.Writer
	results *json.Decoder
}

// newClientCommand returns the command for a clientLoad, whose only settings for tkcoord are those in env.
func (c *Config) newClientCommand(ctx context.Context, dir string, env, argv []string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	inherited := slices.DeleteFunc(os.Environ(), func(variable string) bool { return strings.HasPrefix(variable, "TKCOORD_") })
	cmd.Dir, cmd.Env, cmd.Stderr = dir, append(inherited, env...), c.Progress
	return cmd
}

func (c *Config) startCaller(ctx context.Context, dir string, env, argv []string) (measurable, error) {
	cmd := c.newClientCommand(ctx, dir, env, argv)
	input, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	output, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	return &callerProcess{cmd, input, json.NewDecoder(output)}, cmd.Start()
}

// measure implements measurable.
func (p *callerProcess) measure(_ context.Context, callers int, d time.Duration) (sample, error) {
	if _, err := fmt.Fprintln(p.input, callers, d.Milliseconds()); err != nil {
		return sample{}, err
	}
	var result struct {
		CPU, Took float64
		Latencies []float64
	}
	if err := p.results.Decode(&result); err != nil {
		return sample{}, fmt.Errorf("the caller has printed no result: %w", err)
	}
	duration := func(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }
	s := sample{ops: len(result.Latencies), took: duration(result.Took), cpu: duration(result.CPU)}
	for _, seconds := range result.Latencies {
		s.latencies = append(s.latencies, duration(seconds))
	}
	return s, nil
}

func (p *callerProcess) stop() { killCommand(p.cmd) }

func killCommand(cmd *exec.Cmd) {
	_ = cmd.Process.Kill() // The process may have exited.
	_ = cmd.Wait()         // The error only reports the signal.
}
