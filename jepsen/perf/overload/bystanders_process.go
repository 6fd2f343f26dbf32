package overload

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"time"
)

// The bystanders run in a process of their own. In the flooder's process, their goroutines would
// wait behind tens of thousands of others, and a lock could be lost without any fault of the cluster.
//
// The run writes a bystanderSpec to the process's input. The process writes true when it holds its
// lock, share and lease, and begins to send requests. When its input ends, it writes a
// bystanderReport and exits. All values are JSON.

// A bystanderSpec tells the bystanders' process what to do.
type bystanderSpec struct {
	Dialer   *dialer
	Key      string
	Duration time.Duration
}

// RunBystanders is the main function of the process that Options.Bystanders starts. in and out are
// its standard input and output. The process must exit when RunBystanders returns.
func RunBystanders(ctx context.Context, in io.Reader, out io.Writer) error {
	var spec bystanderSpec
	if err := json.NewDecoder(in).Decode(&spec); err != nil {
		return err
	}
	setup, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	b, err := startBystanders(setup, spec.Dialer, spec.Key)
	if err != nil {
		return err
	}
	if err := json.NewEncoder(out).Encode(true); err != nil {
		return err
	}
	report := b.work(ctx, spec.Duration)
	if _, err := io.Copy(io.Discard, in); err != nil {
		return err
	}
	report.LockLoss, report.ShareLoss = lossOf(b.lock.Context()), lossOf(b.share.Context())
	return json.NewEncoder(out).Encode(report)
}

// spawnBystanders starts the bystanders' process, and returns when they have begun to send requests.
// If it succeeds, the caller must call finish, which ends the process.
func spawnBystanders(ctx context.Context, argv []string, spec bystanderSpec) (finish func() (*bystanderReport, error), _ error) {
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Stderr = os.Stderr
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	replies := json.NewDecoder(out)
	if err := errors.Join(json.NewEncoder(in).Encode(spec), replies.Decode(new(bool))); err != nil {
		return nil, fmt.Errorf("start the bystanders: %w", errors.Join(err, in.Close(), cmd.Wait()))
	}
	return func() (*bystanderReport, error) {
		var report bystanderReport
		if err := errors.Join(in.Close(), replies.Decode(&report), cmd.Wait()); err != nil {
			return nil, fmt.Errorf("end the bystanders: %w", err)
		}
		return &report, nil
	}, nil
}
