// Package fakenode is a fake `tkcoord serve` for the tests of the harness itself. It accepts the
// same flags, prints the same startup lines, responds to the requests that the harness sends, and
// obeys its fault file. A test runs its own binary as the fake, which starts in milliseconds.
//
// This package is not a stable API.
package fakenode

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// Env makes a test binary run as a fake node, if its TestMain calls MainIfRequested.
const Env = "TKJEPSEN_STANDIN=1"

// MainIfRequested runs the fake node and exits, if the environment contains Env. Otherwise it
// returns.
func MainIfRequested() {
	if name, value, _ := strings.Cut(Env, "="); os.Getenv(name) != value {
		return
	}
	if err := run(os.Args[1], os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, "stand-in:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// run does what a command of tkcoord does. It knows those that the harness uses.
func run(command string, args []string) error {
	switch command {
	case "serve":
		return serve(args)
	case "operator":
		return run(args[0], args[1:])
	case "recover": // the log of each node has one entry, and is kept
		fmt.Println(`{"last_index": 1, "last_term": 1}`)
		o, err := parse(args)
		return errors.Join(err, os.MkdirAll(filepath.Join(o.data, "raft", "snapshots"), 0o755))
	case "snapshot":
		if args[0] == "save" {
			return os.WriteFile(args[1], append([]byte("{\"index\": 1}\n"), make([]byte, sha256.Size)...), 0o644)
		}
		o, err := parse(args)
		return errors.Join(err, openDirectory(o.data))
	case "member":
		return removeMember(args[1], args[2:])
	}
	return fmt.Errorf("no command %q", command)
}

// removeMember asks the first node to remove one.
func removeMember(name string, args []string) error {
	i := slices.IndexFunc(args, func(a string) bool { return strings.HasPrefix(a, "--addr=") })
	first, _, _ := strings.Cut(strings.TrimPrefix(args[i], "--addr="), ",")
	conn, err := grpc.NewClient("passthrough:///"+first, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = tkcoordv1.NewAdminClient(conn).RemoveMember(context.Background(), &tkcoordv1.RemoveMemberRequest{NodeId: name})
	return err
}

// options are those flags of tkcoord that mean something here.
type options struct {
	name, data, grpc, raft, gossip, http, advertise, faults string
	crash                                                   bool
}

func parse(args []string) (o options, err error) {
	f := pflag.NewFlagSet("standin", pflag.ContinueOnError)
	f.ParseErrorsAllowlist.UnknownFlags = true
	f.StringVar(&o.name, "node-id", "", "")
	f.StringVar(&o.data, "data", "", "")
	f.StringVar(&o.grpc, "grpc", "", "")
	f.StringVar(&o.raft, "raft", "", "")
	f.StringVar(&o.gossip, "gossip", "", "")
	f.StringVar(&o.http, "http", "", "")
	f.StringVar(&o.advertise, "advertise", "", "")
	f.StringVar(&o.faults, "fault-file", "", "")
	f.BoolVar(&o.crash, "crash", false, "panic once ready")
	return o, f.Parse(args)
}

func serve(args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	faults, err := faulthook.Open(o.faults)
	if err != nil {
		return err
	}
	if err := openDirectory(o.data); err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	where := []any{o.name}
	var listeners []net.Listener
	for _, address := range []string{o.grpc, o.raft, o.gossip, o.http} {
		l, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		defer l.Close()
		listeners = append(listeners, l)
		where = append(where, net.JoinHostPort(o.advertise, fmt.Sprint(l.Addr().(*net.TCPAddr).Port)))
	}
	s := grpc.NewServer()
	hosts := filepath.Join(o.faults, "..", "..")
	a := &admin{
		name: o.name, leader: filepath.Join(hosts, "leader"), bootstrapFile: filepath.Join(hosts, "bootstrapped"),
		wall: func() int64 { return int64(faults.Wall()) },
		// All nodes have their data at the same place below their directories.
		removed: func(name string) string {
			return filepath.Join(strings.Replace(o.data, "/"+o.name+"/", "/"+name+"/", 1), "removed")
		},
	}
	self := net.JoinHostPort(o.advertise, fmt.Sprint(listeners[0].Addr().(*net.TCPAddr).Port))
	tkcoordv1.RegisterAdminServer(s, a)
	go func() { _ = s.Serve(listeners[0]) }()
	go echo(listeners[1])
	go echo(listeners[2])
	health := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if m := a.members(); m != nil && !slices.Contains(m, self) {
			http.Error(w, "another node named "+o.name+" runs", http.StatusServiceUnavailable)
			return
		}
		if _, err := os.Stat(a.removed(o.name)); err == nil {
			http.Error(w, "it was removed from the cluster", http.StatusServiceUnavailable)
			return
		}
		off := time.Duration(int64(faults.Wall())-time.Now().UnixMilli()) * time.Millisecond
		fmt.Fprintf(w, "wall clock off by %.0f s\n", off.Round(time.Second).Seconds())
	})
	go func() { _ = http.Serve(listeners[3], health) }()
	text := fmt.Sprintf("node=%s grpc=%s raft=%s gossip=%s http=%s", where...)
	fmt.Println("listening", text)
	fmt.Println("ready", text)
	if o.crash {
		panic("asked to")
	}
	return faults.Run(ctx)
}

// echo sends back what it is sent.
func echo(l net.Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer c.Close()
			_, _ = io.Copy(c, c)
		}()
	}
}

// openDirectory makes what a node keeps, and refuses a directory that has lost a part
// of it.
func openDirectory(data string) error {
	parts := []string{filepath.Join(data, "identity"), filepath.Join(data, "raft", "raft.db")}
	var there []string
	for _, p := range parts {
		if _, err := os.Stat(p); err == nil {
			there = append(there, p)
		}
	}
	switch len(there) {
	case len(parts):
		if log, err := os.Stat(parts[1]); err == nil && log.Size() > 0 { // it is empty as long as nobody damages it
			return errors.New("the log is damaged: clear the data directory")
		}
		return nil
	case 0:
		return errors.Join(os.MkdirAll(filepath.Join(data, "raft", "snapshots"), 0o755), os.WriteFile(parts[0], nil, 0o644),
			os.WriteFile(parts[1], nil, 0o644))
	default:
		return fmt.Errorf("there is only %v: clear the data directory", there)
	}
}

// admin is a fake Admin service. One file holds the name of the cluster's leader, initially n1, and
// another holds the addresses of the initial nodes.
type admin struct {
	tkcoordv1.UnimplementedAdminServer
	name, leader, bootstrapFile string
	wall                        func() int64
	removed                     func(name string) string // the file that says so
}

// members are the addresses of the cluster's nodes, nil before it is bootstrapped.
func (a *admin) members() []string {
	data, err := os.ReadFile(a.bootstrapFile)
	if err != nil {
		return nil
	}
	return strings.Fields(string(data))
}

func (a *admin) leads() string {
	data, err := os.ReadFile(a.leader)
	if err != nil {
		return "n1"
	}
	return string(data)
}

func (a *admin) Status(context.Context, *tkcoordv1.StatusRequest) (*tkcoordv1.StatusResponse, error) {
	r := &tkcoordv1.StatusResponse{NodeId: a.name, ClusterId: "c", Term: 1, RaftState: "Follower", ClockMs: a.wall()}
	if a.leads() == a.name {
		r.RaftState = "Leader"
	}
	return r, nil
}

func (a *admin) Bootstrap(_ context.Context, r *tkcoordv1.BootstrapRequest) (*tkcoordv1.BootstrapResponse, error) {
	m := a.members()
	if m == nil {
		return &tkcoordv1.BootstrapResponse{ClusterId: "c"}, os.WriteFile(a.bootstrapFile, []byte(strings.Join(r.Nodes, "\n")), 0o644)
	}
	for _, n := range r.Nodes {
		if !slices.Contains(m, n) {
			return nil, status.Errorf(codes.FailedPrecondition, "%s sees a cluster", n)
		}
	}
	return &tkcoordv1.BootstrapResponse{ClusterId: "c", AlreadyBootstrapped: true}, nil
}

func (a *admin) RemoveMember(_ context.Context, r *tkcoordv1.RemoveMemberRequest) (*tkcoordv1.RemoveMemberResponse, error) {
	return &tkcoordv1.RemoveMemberResponse{}, os.WriteFile(a.removed(r.NodeId), nil, 0o644)
}

func (a *admin) TransferLeadership(
	_ context.Context, r *tkcoordv1.TransferLeadershipRequest,
) (*tkcoordv1.TransferLeadershipResponse, error) {
	if a.leads() != a.name {
		return nil, status.Error(codes.Unavailable, "not the leader")
	}
	return &tkcoordv1.TransferLeadershipResponse{}, os.WriteFile(a.leader, []byte(r.NodeId), 0o644)
}
