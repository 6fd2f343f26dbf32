package workload

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"time"
)

// The resource is a process that keeps one number, and refuses callers with a fencing token below
// the largest that it has seen. Callers read the number and later write the next one. It outlives
// being killed, and no fault of the network cuts anybody off from it.

// A resourceState is what the resource keeps, and a request to it. One with a Count of 0 only reads.
type resourceState struct {
	Token uint64
	Count int64
}

// A resourceResponse has the state after a request. It is zero if there was no response.
type resourceResponse struct {
	resourceState
	Accepted bool
}

const resourceTime = time.Second // for one request

// resourceSocket is not in the directory of the run, whose name may be too long for a socket.
func (r *program) resourceSocket() string {
	return filepath.Join("/tmp", fmt.Sprintf("tkjepsen-%.8x.sock", sha256.Sum256([]byte(r.Records))))
}

func (r *program) callResource(q resourceState) (a resourceResponse) {
	conn, err := net.DialTimeout("unix", r.resourceSocket(), resourceTime)
	if err != nil {
		return a
	}
	defer conn.Close()
	if errors.Join(conn.SetDeadline(time.Now().Add(resourceTime)), json.NewEncoder(conn).Encode(q)) != nil {
		return a
	}
	_ = json.NewDecoder(conn).Decode(&a) // without a response the outcome is not known
	return a
}

func runResource(ctx context.Context, r *program) error {
	file := filepath.Join(filepath.Dir(r.Records), "resource.json")
	var state resourceState
	data, err := os.ReadFile(file)
	if err == nil {
		err = json.Unmarshal(data, &state)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	_ = os.Remove(r.resourceSocket()) // of a process that was killed
	lis, err := net.Listen("unix", r.resourceSocket())
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { lis.Close() })()
	r.started()
	for err == nil {
		var conn net.Conn
		conn, err = lis.Accept()
		if err == nil {
			err = state.serve(conn, file)
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// serve handles one request. It fails only if the state cannot be stored.
func (s *resourceState) serve(conn net.Conn, file string) error {
	defer conn.Close()
	var q resourceState
	if errors.Join(conn.SetDeadline(time.Now().Add(resourceTime)), json.NewDecoder(conn).Decode(&q)) != nil {
		return nil
	}
	accepted := q.Token >= s.Token
	if accepted {
		s.Token = q.Token
		if q.Count != 0 {
			s.Count = q.Count
		}
		data, _ := json.Marshal(s) // of numbers
		if err := errors.Join(os.WriteFile(file+".new", data, 0o644), os.Rename(file+".new", file)); err != nil {
			return err
		}
	}
	_ = json.NewEncoder(conn).Encode(resourceResponse{*s, accepted}) // the caller may be gone
	return nil
}
