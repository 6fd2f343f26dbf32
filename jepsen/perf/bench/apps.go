package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
)

// An appProcess runs a web application of the directory callers, which gets its port as its last argument. Its route POST / is
// limited, and GET /cpu returns the processor time of its process in seconds. wrk sends the requests.
type appProcess struct {
	cmd               *exec.Cmd
	wrk, dir, address string
}

func (c *Config) startApp(ctx context.Context, dir string, env, argv []string) (measurable, error) {
	address, err := ports.Reserve()
	if err != nil {
		return nil, err
	}
	_, port, _ := net.SplitHostPort(address) // The address is valid.
	p := &appProcess{cmd: c.newClientCommand(ctx, dir, env, append(argv, port)), wrk: c.Wrk, dir: dir, address: address}
	script, body := filepath.Join(dir, "wrk.lua"), filepath.Join(dir, "empty-body")
	if err := errors.Join(os.WriteFile(script, wrkScript, 0o600), os.WriteFile(body, []byte("\n"), 0o600)); err != nil {
		return nil, err
	}
	if err := p.cmd.Start(); err != nil {
		return nil, err
	}
	starting, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		_, notReady := p.readCPU(starting)
		if notReady == nil {
			return p, nil
		}
		if err := pause(starting, 50*time.Millisecond); err != nil {
			p.stop()
			return nil, fmt.Errorf("the application has not started: %w: %w", notReady, err)
		}
	}
}

func (p *appProcess) readCPU(ctx context.Context) (time.Duration, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+p.address+"/cpu", nil)
	if err != nil {
		return 0, err
	}
	req.Close = true
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()
	var seconds float64
	err = json.NewDecoder(res.Body).Decode(&seconds)
	return time.Duration(seconds * float64(time.Second)), err
}

// measure implements measurable. wrk runs for whole seconds.
func (p *appProcess) measure(ctx context.Context, callers int, d time.Duration) (sample, error) {
	cmd := exec.CommandContext(ctx, p.wrk, "--threads=1", fmt.Sprint("--connections=", callers),
		fmt.Sprint("--duration=", math.Ceil(d.Seconds())), "--script=wrk.lua", "http://"+p.address+"/", "empty-body")
	cmd.Dir, cmd.Env = p.dir, append(os.Environ(), "ADDRESSES="+p.address)
	var cpuErr error
	s, err := runWrk(cmd, func() time.Duration {
		cpu, err := p.readCPU(ctx)
		cpuErr = errors.Join(cpuErr, err)
		return cpu
	})
	return s, errors.Join(err, cpuErr)
}

func (p *appProcess) stop() { killCommand(p.cmd) }
