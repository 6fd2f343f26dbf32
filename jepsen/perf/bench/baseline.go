package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// A baseline is another program that the same run measures: as many processes as there are
// nodes, on the same machine.
type baseline struct {
	name    string
	nodes   []*host.Process
	clients []string // where the processes take calls
}

// start starts one more process, whose output goes to a file in dir. client is the address at
// which the process will accept requests.
func (y *baseline) start(dir, name, client string, argv, env []string) error {
	name = y.name + "-" + name
	p, err := host.StartProcess(host.Spec{
		Name: name, Argv: func(int) []string { return argv }, Env: env, Log: filepath.Join(dir, name+".log"),
	})
	if err != nil {
		return err
	}
	y.nodes, y.clients = append(y.nodes, p), append(y.clients, client)
	return nil
}

// rawBytes sends and receives messages that are encoded already: the benchmark needs one call of
// each program's API and not its client library.
type rawBytes struct{}

func (rawBytes) Name() string                  { return "proto" }
func (rawBytes) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }
func (rawBytes) Unmarshal(b []byte, v any) error {
	*v.(*[]byte) = append([]byte(nil), b...)
	return nil
}

func dial(address string) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// waitReady returns when every process has responded to a call.
func (y *baseline) waitReady(ctx context.Context, call func(context.Context, *grpc.ClientConn) error) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for _, address := range y.clients {
		conn, err := dial(address)
		if err != nil {
			return err
		}
		for err = errNoSamples; err != nil; {
			try, stop := context.WithTimeout(ctx, time.Second)
			err = call(try, conn)
			stop()
			if ctx.Err() != nil {
				return errors.Join(fmt.Errorf("%s at %s not ready: %w", y.name, address, err), conn.Close())
			}
			if err != nil {
				time.Sleep(retryPause)
			}
		}
		if err := conn.Close(); err != nil {
			return err
		}
	}
	return nil
}

// load runs closed-loop callers, spread over all processes, which is faster than calling one
// process. call receives the number of the caller and the number of its call.
func (y *baseline) load(
	ctx context.Context, callers int, d time.Duration, call func(ctx context.Context, c *grpc.ClientConn, caller, n int) error,
) (sample, error) {
	var conns []*grpc.ClientConn
	for _, a := range y.clients {
		c, err := dial(a)
		if err != nil {
			return sample{}, err
		}
		defer c.Close()
		conns = append(conns, c)
	}
	return closedLoop(ctx, callers, d, y.cpu, func(ctx context.Context, caller, n int) error {
		return call(ctx, conns[caller%len(conns)], caller, n)
	})
}

func (y *baseline) cpu() (sum time.Duration) {
	for _, n := range y.nodes {
		sum += n.CPUTime()
	}
	return sum
}

func (y *baseline) stop() {
	for _, n := range y.nodes {
		_ = n.Close() // An error here does not invalidate what was measured.
	}
}
