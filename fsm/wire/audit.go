package wire

import (
	"strings"
	"unicode"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// AuditRecordToProto converts an audit record to its protobuf message.
func AuditRecordToProto(r *fsm.AuditRecord) *tkcoordv1.AuditRecord {
	w := NoteToProto(&r.AuditNote)
	w.Number, w.Index, w.AtMs, w.Reason, w.OmittedChanges = r.Number, r.Index, int64(r.At), r.OutcomeReason(), int64(r.OmittedChanges)
	for _, c := range r.Changes {
		e := &tkcoordv1.PolicyChange{}
		if c.Before != nil {
			e.Before = policyproto.ToProto(*c.Before)
		}
		if c.After != nil {
			e.After = policyproto.ToProto(*c.After)
		}
		w.Changes = append(w.Changes, e)
	}
	return w
}

// NoteToProto converts an audit note, which is the part of an audit record that the node that
// received the request supplies.
func NoteToProto(n *fsm.AuditNote) *tkcoordv1.AuditRecord {
	return &tkcoordv1.AuditRecord{
		Caller: n.Who, Role: n.Role, Auth: n.Auth, From: n.From, Node: n.Node, WallMs: int64(n.Wall), Action: n.What, Target: n.On,
		Before: n.Before, After: n.After, Message: n.Message,
		Outcome: n.Outcome.String(), Reason: n.Reason, Denied: n.Denied, Skipped: n.Skipped, BeginNumber: n.Ends,
	}
}

// NoteFromProto is the reverse of NoteToProto. It passes all strings through SanitizeNoteText.
func NoteFromProto(r *tkcoordv1.AuditRecord) fsm.AuditNote {
	clean := SanitizeNoteText
	n := fsm.AuditNote{
		Who: clean(r.GetCaller()), Role: clean(r.GetRole()), Auth: clean(r.GetAuth()), From: clean(r.GetFrom()), Node: clean(r.GetNode()),
		Wall: clock.Millis(r.GetWallMs()), What: clean(r.GetAction()), On: clean(r.GetTarget()), Before: clean(r.GetBefore()),
		After: clean(r.GetAfter()), Message: clean(r.GetMessage()),
		Outcome: fsm.AuditUnknown, Reason: clean(r.GetReason()), Denied: r.GetDenied(), Skipped: r.GetSkipped(), Ends: r.GetBeginNumber(),
	}
	for o := fsm.AuditDone; o < fsm.AuditUnknown; o++ {
		if o.String() == r.GetOutcome() {
			n.Outcome = o
		}
	}
	return n
}

// SanitizeNoteText prepares a text, which may come from a caller, for an [fsm.AuditNote]. It replaces
// unprintable characters and truncates the text to [fsm.MaxNoteLen] bytes.
func SanitizeNoteText(s string) string {
	s = strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return '?'
	}, s)
	if len(s) > fsm.MaxNoteLen {
		s = strings.ToValidUTF8(s[:fsm.MaxNoteLen-3], "") + "..."
	}
	return s
}
