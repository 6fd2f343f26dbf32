package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// AcceptClock makes the cluster clock follow wall clocks that have jumped ahead.
func (a *Admin) AcceptClock(ctx context.Context, req *tkcoordv1.AcceptClockRequest) (*tkcoordv1.AcceptClockResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.AcceptClock, func() (*tkcoordv1.AcceptClockResponse, error) {
		from, to, err := a.node.AcceptClock(ctx, clock.Millis(req.LagMs), a.audit.newNote(ctx, Change{Action: changeClock}))
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.AcceptClockResponse{FromMs: int64(from), ToMs: int64(to)}, nil
	})
}

// Diagnostics describes this node's certificates, keys, disk and backups. It needs no leader.
func (a accessService) Diagnostics(context.Context, *tkcoordv1.DiagnosticsRequest) (*tkcoordv1.DiagnosticsResponse, error) {
	s, node := a.server, a.server.node.Status()
	res := &tkcoordv1.DiagnosticsResponse{
		Listeners: s.cfg.Listeners, RolesEnforced: !s.cfg.Lenient, GossipKeys: s.node.GossipKeyFingerprints(),
		DiskSizeBytes: node.Disk.Size, DiskAvailableBytes: node.Disk.Available, DiskNeededBytes: node.Disk.Needed,
		LastBackupMs: int64(max(node.LastBackup, s.lastAuditedBackup())),
	}
	t := s.node.TLS()
	if t == nil {
		return res, nil
	}
	for _, e := range t.Expiries() {
		res.Certificates = append(res.Certificates, &tkcoordv1.CertificateExpiry{
			Certificate: e.Certificate, ExpiresMs: e.At.UnixMilli(), WarnMs: e.WarnAt.UnixMilli(),
		})
	}
	res.ExpiringCallers = s.ExpiringCallers()
	if err := t.CheckPrivateKey(); err != nil {
		res.ExposedKey = validUTF8(err.Error())
	}
	return res, nil
}

// lastAuditedBackup returns the wall clock time of the newest backup in the audit log, or 0. Unlike
// NodeStatus.LastBackup, it covers all nodes and survives restarts. A backup cannot contain its own record, so
// a restore stands in for the backup that it has read.
func (s *Server) lastAuditedBackup() (last clock.Millis) {
	s.audit.forEachRecord(0, func(r *fsm.AuditRecord) bool {
		if (r.What == changeSnapshot || r.What == transport.AuditRestore) && r.Outcome == fsm.AuditDone {
			last = r.Wall
		}
		return true
	})
	return last
}
