package service

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
)

// A node reloads some files while it runs. It keeps the earlier content of a file that has become invalid, and it reads only its own
// copy. Either can make a revocation fail, so both are health conditions.

// A ReloadedFile is a file that a node reads again while it runs. Its functions must be safe for concurrent use.
type ReloadedFile struct {
	// Flag is the name of the flag that names the file, without hyphens in front.
	Flag string
	// Check returns what is wrong with the file now, or nil. The error must not quote a secret.
	Check func() error
	// Digest is nil unless the content in force must be equal on all nodes. It then returns a hash of that content, which only other
	// nodes get to see.
	Digest func() []byte
}

const (
	// comparisonInterval is how often a node compares its files and its connections with what the other nodes report.
	comparisonInterval = time.Second
	// statsTimeout is for how long a node waits for the statistics of the other nodes.
	statsTimeout = 2 * time.Second
	// statusTimeout is for how long a node waits for the status of the other nodes. It exceeds the time that a node needs to find
	// that the reads of its files are blocked, and is shorter than the default timeout of the CLI.
	statusTimeout = 3 * time.Second
)

// listFiles returns Config.Files, together with the files of the other fields of the configuration.
func (s *Services) listFiles() (files []ReloadedFile) {
	if callers := s.cfg.Callers; callers != nil {
		needsNodeToken := s.cfg.TLS == nil && !s.node.IsStandalone()
		files = append(files, ReloadedFile{"callers", func() error { return callers.Check(needsNodeToken) }, callers.Digest})
	}
	if t := s.node.TLS(); t != nil {
		checkCertificate := func() error {
			err := t.CheckCertificate()
			_, isOutOfDate := errors.AsType[pki.ValidityError](err)
			if isOutOfDate && s.router.RecentHealth().Has(health.CertificateExpired) {
				return nil // That condition says the same.
			}
			return err
		}
		files = append(files, ReloadedFile{"tls-cert", checkCertificate, nil},
			ReloadedFile{"tls-ca", t.CheckAuthorities, t.DigestAuthorities},
			ReloadedFile{"tls-deny-list", t.CheckDenyList, t.DenyList().Digest})
	}
	return append(files, s.cfg.Files...)
}

// DigestFiles returns the value of StatsResponse.file_digests.
func (s *Services) DigestFiles() map[string][]byte {
	digests := make(map[string][]byte)
	for _, f := range s.files {
		if f.Digest != nil {
			digests[f.Flag] = f.Digest()
		}
	}
	return digests
}

// addFileFacts adds what is wrong with the node's files to f. It reads the files.
func (s *Services) addFileFacts(f *health.Facts) {
	errs := make([]error, len(s.files))
	var checking sync.WaitGroup
	for i, file := range s.files {
		checking.Go(func() { errs[i] = file.Check() }) // On a hung mount, each check waits for its timeout.
	}
	checking.Wait()
	for i, err := range errs {
		if err != nil {
			f.InvalidFiles = append(f.InvalidFiles, health.FileProblem{Flag: s.files[i].Flag, Problem: wire.ValidUTF8(err.Error())})
		}
	}
	if differing := s.differingFiles.Load(); differing != nil {
		f.DifferingFiles = *differing
	}
	f.PolicyFileProblem, f.PolicyFileAdvice = s.Admin.policyFile.describeRefusal()
	if backups := s.cfg.Backups; backups != nil {
		f.BackupDir = backups.Dir()
		if err := backups.Err(); err != nil {
			f.BackupProblem, f.IsRolledBack = wire.ValidUTF8(err.Error()), errors.Is(err, backup.ErrRolledBack)
		}
	}
	// Only other nodes, and the clients that they redirect, dial the advertised address.
	isDialed := s.cfg.TLS != nil && !s.node.IsStandalone()
	if host, _, _ := net.SplitHostPort(s.node.Addresses().GRPC); isDialed && s.cfg.TLS.Certificate().VerifyHostname(host) != nil {
		f.UncertifiedHost = host
	}
}

// compareWithPeers keeps Services.differingFiles up to date until ctx ends. It also drains the connections that other nodes have opened
// with a certificate that they have replaced since, which would otherwise last until that certificate is no longer valid.
func (s *Services) compareWithPeers(ctx context.Context) {
	if len(s.DigestFiles()) == 0 || s.node.IsStandalone() {
		return
	}
	tick := time.NewTicker(comparisonInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		askedAt, differing := time.Now(), make(map[string][]string)
		peers := askPeers(ctx, s, statsTimeout, tkcoordv1.NewNodeClient, tkcoordv1.NodeClient.Stats)
		own := s.DigestFiles()
		for _, stats := range peers {
			s.cfg.DrainReplaced(stats.NodeId, stats.CertificateFingerprint, askedAt)
			for flag, digest := range own {
				if !bytes.Equal(digest, stats.FileDigests[flag]) {
					differing[flag] = append(differing[flag], stats.NodeId)
				}
			}
		}
		s.differingFiles.Store(&differing)
	}
}

// askPeers calls a method with an empty request at all members but this node. It returns the responses that arrive within
// timeout, in the order of the members.
func askPeers[C, Q, R any](
	ctx context.Context, s *Services, timeout time.Duration,
	client func(grpc.ClientConnInterface) C, method func(C, context.Context, *Q, ...grpc.CallOption) (*R, error),
) []*R {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	members := s.node.Members()
	responses := make([]*R, len(members))
	var calls sync.WaitGroup
	for i, m := range members {
		if isPeer := m.ID != s.node.ID() && !m.Replaced; !isPeer || m.GRPCAddress == "" {
			continue
		}
		if conn, err := s.router.Forwarder().ConnTo(m.GRPCAddress); err == nil {
			calls.Go(func() { responses[i], _ = method(client(conn), ctx, new(Q)) })
		}
	}
	calls.Wait()
	return slices.DeleteFunc(responses, func(res *R) bool { return res == nil })
}

// CheckSafeToStop is like transport.Node.CheckSafeToStop, but also refuses while any node that answers could not start again with
// its files.
func (s *Services) CheckSafeToStop(ctx context.Context, name string) error {
	var conditions health.Report
	var asking sync.WaitGroup
	asking.Go(func() {
		conditions = s.Health()
		for _, status := range askPeers(ctx, s, statusTimeout, tkcoordv1.NewAdminClient, tkcoordv1.AdminClient.Status) {
			conditions = append(conditions, status.Conditions...)
		}
	})
	err := s.node.CheckSafeToStop(ctx, name)
	asking.Wait()
	for _, c := range conditions {
		if err == nil && health.Cause(c.Cause).PreventsStart() {
			err = fmt.Errorf("%w: node %s could not start again, because %s", transport.ErrUnsafeToStop, c.NodeId, c.Summary)
		}
	}
	return err
}
