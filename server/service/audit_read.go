package service

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

const (
	// maxAuditWait caps the wait time of a GetAudit request.
	maxAuditWait = 30 * time.Second
	// auditPageBytes limits the size of the records in one response. The last record may take the
	// total beyond the limit.
	auditPageBytes = 1 << 20
	// auditRecordsPerQuery bounds the records that are read while log entries wait.
	auditRecordsPerQuery = 256
)

// GetAudit returns the audit records that match the request. If the request has no wait time, the
// read is linearizable. Otherwise GetAudit reads this node's replica, and waits up to maxAuditWait
// for a matching record.
func (a *Admin) GetAudit(ctx context.Context, req *tkcoordv1.GetAuditRequest) (*tkcoordv1.GetAuditResponse, error) {
	if req.WaitMs <= 0 {
		return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.GetAudit, func() (*tkcoordv1.GetAuditResponse, error) {
			if err := a.node.ReadBarrier(ctx); err != nil {
				return nil, err
			}
			return a.audit.read(req), nil
		})
	}
	release, err := incoming.Occupy(ctx, a.waiters)
	if err != nil {
		return nil, err
	}
	defer release()
	admission.Leave(ctx)
	timeout := time.NewTimer(min(time.Duration(min(req.WaitMs, maxAuditWait.Milliseconds()))*time.Millisecond, maxAuditWait))
	defer timeout.Stop()
	for {
		// NB: Take the channel before the read, so that no record is missed.
		changed := a.node.Replica().Changed()
		res := a.audit.read(req)
		if len(res.Records) > 0 || res.Missed > 0 {
			return res, nil
		}
		select {
		case <-ctx.Done():
			return nil, rpcerr.Status(ctx.Err(), "", a.log)
		case <-a.drain:
			return res, nil
		case <-timeout.C:
			return res, nil
		case <-changed:
		}
	}
}

// read returns one page of matching audit records from this node's replica.
func (a *Auditor) read(req *tkcoordv1.GetAuditRequest) *tkcoordv1.GetAuditResponse {
	res := &tkcoordv1.GetAuditResponse{NextAfter: req.After}
	size := 0
	stats := a.forEachRecord(req.After, func(r *fsm.AuditRecord) bool {
		if w := selectAuditRecord(req, r); w != nil {
			res.Records = append(res.Records, w)
			size += max(r.Size(), proto.Size(w))
		}
		res.NextAfter = r.Number
		return size < auditPageBytes
	})
	a.node.Replica().Query(func(m *fsm.Machine) { res.ClusterId = m.ClusterID() })
	res.Last, res.Dropped, res.DroppedDenied, res.Missed = stats.Last, stats.Dropped, stats.DroppedDenied, stats.Missed
	return res
}

// forEachRecord is like fsm.Machine.Audits on this node's replica. A query delays the application of log entries, so
// forEachRecord copies only a few records in each query, and calls f between the queries.
func (a *Auditor) forEachRecord(after uint64, f func(*fsm.AuditRecord) bool) (stats fsm.AuditLogStats) {
	var records []fsm.AuditRecord
	for next := after; ; next = records[len(records)-1].Number {
		records = records[:0]
		a.node.Replica().Query(func(m *fsm.Machine) {
			stats = m.Audits(after, func(*fsm.AuditRecord) bool { return false })
			m.Audits(next, func(r *fsm.AuditRecord) bool {
				records = append(records, *r)
				return len(records) < auditRecordsPerQuery
			})
		})
		for i := range records {
			if !f(&records[i]) {
				return stats
			}
		}
		if len(records) < auditRecordsPerQuery {
			return stats
		}
	}
}

// selectAuditRecord converts r, or returns nil unless r passes the filters of req. req.Action matches a prefix of
// the record's action, its whole target, or the policy or the target of one change in its batch.
func selectAuditRecord(req *tkcoordv1.GetAuditRequest, r *fsm.AuditRecord) *tkcoordv1.AuditRecord {
	isOfOtherCaller := req.Caller != "" && r.Who != req.Caller
	if isOfOtherCaller || r.At < clock.Millis(req.SinceMs) {
		return nil
	}
	matchesAll := strings.HasPrefix(r.What, req.Action) || r.On == req.Action
	var changes []*tkcoordv1.AuditedKeyChange
	for _, c := range r.Batch() {
		isNamed := c.Policy == req.Action || route.KeyTarget(c.Policy, c.Key) == req.Action
		if matchesAll || isNamed {
			changes = append(changes, &tkcoordv1.AuditedKeyChange{
				Policy: wire.ValidUTF8(c.Policy), Key: wire.ValidUTF8(c.Key), After: wire.ValidUTF8(wire.DescribeKeyChange(&c)),
			})
		}
	}
	if !matchesAll && changes == nil {
		return nil
	}
	w := wire.AuditRecordToProto(r)
	w.KeyChanges = changes
	return w
}

// logRecords writes each new audit record to this node's logger until ctx ends. After a restart it
// may repeat records, which a reader can recognize by their numbers.
func (a *Auditor) logRecords(ctx context.Context) {
	seen := a.node.Replica().LastRestoredAudit()
	for {
		changed := a.node.Replica().Changed()
		res := a.read(&tkcoordv1.GetAuditRequest{After: seen})
		if res.Missed > 0 {
			a.logger.Warn("audit records were dropped before this node had them", "records", res.Missed)
		}
		for _, r := range res.Records {
			a.logger.Info("audit", "number", r.Number, "at", time.UnixMilli(r.AtMs).UTC(), "caller", r.Caller, "role", r.Role,
				"auth", r.Auth, "from", r.From,
				"received_by", r.Node, "wall", time.UnixMilli(r.WallMs).UTC(), "action", r.Action, "target", r.Target, "before",
				r.Before, "after", r.After,
				"outcome", r.Outcome, "reason", r.Reason, "denied", r.Denied, "skipped", r.Skipped, "begin_number", r.BeginNumber,
				"message", r.Message, "changes", changesText(r))
			a.logBatch(r)
		}
		seen = res.NextAfter
		if seen < res.Last {
			continue
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}

// keyChangesPerLine keeps a line of the log below 16 KB, at which container runtimes split it.
const keyChangesPerLine = 20

// logBatch writes the changes of a batch of keys to the logger, in lines that have the number of the batch's record.
func (a *Auditor) logBatch(r *tkcoordv1.AuditRecord) {
	for chunk := range slices.Chunk(r.KeyChanges, keyChangesPerLine) {
		text, _ := protojson.Marshal(&tkcoordv1.AuditRecord{KeyChanges: chunk}) // The strings are valid UTF-8.
		a.logger.Info("audit batch", "number", r.Number, "changes", string(text))
	}
}

// changesText returns the policy changes of a record as JSON, for programs that parse the node's
// log output.
func changesText(r *tkcoordv1.AuditRecord) string {
	if len(r.Changes) == 0 {
		return ""
	}
	text, err := protojson.Marshal(&tkcoordv1.AuditRecord{Changes: r.Changes, OmittedChanges: r.OmittedChanges})
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// LastBackup returns the wall clock time of the newest backup in the audit log, or 0. Unlike
// NodeStatus.LastBackup, it covers all nodes and survives restarts. A backup cannot contain its own record, so
// a restore stands in for the backup that it has read.
func (a *Auditor) LastBackup() (last clock.Millis) {
	a.forEachRecord(0, func(r *fsm.AuditRecord) bool {
		isBackup := r.What == changeSnapshot || r.What == transport.AuditRestore
		if isBackup && r.Outcome == fsm.AuditDone {
			last = r.Wall
		}
		return true
	})
	return last
}
