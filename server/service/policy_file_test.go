package service

import (
	"context"
	"errors"
	"io/fs"
	"testing"
	"testing/synctest"
	"time"
)

func TestAwaitEdit(t *testing.T) {
	const missing = Revision("error: file does not exist")
	for name, tt := range map[string]struct {
		reads []Revision // The last one repeats.
		want  Revision   // It is empty if no edit may be reported.
	}{
		"no edit":                 {[]Revision{"old"}, ""},
		"an edit":                 {[]Revision{"old", "old", "old", "old", "new"}, "new"},
		"a slow writer":           {[]Revision{"old", "a", "a", "ab", "ab", "abc"}, "abc"},
		"a file that is replaced": {[]Revision{"old", missing, missing, "new"}, "new"},
		"a file that is removed":  {[]Revision{"old", missing}, missing},
		"an edit that is undone":  {[]Revision{"new", "new", "old"}, ""},
		"no pause in the changes": {[]Revision{"a", "b", "a", "b", "a", "b", "old"}, ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			reads := tt.reads
			f := &PolicyFile{attempted: "old", Read: func(context.Context) (PolicyFileContent, error) {
				revision := reads[0]
				if len(reads) > 1 {
					reads = reads[1:]
				}
				if revision == missing {
					return PolicyFileContent{}, fs.ErrNotExist
				}
				return PolicyFileContent{Revision: revision}, nil
			}}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if got, _ := f.AwaitEdit(ctx); got != tt.want {
				t.Errorf("%s: got the edit %q, want %q", name, got, tt.want)
			}
		})
	}
}

// The file may begin to change again after an edit has settled. Its new content may then be half written.
func TestSupersededEditIsNotApplied(t *testing.T) {
	f := &PolicyFile{attempted: "old", Read: func(context.Context) (PolicyFileContent, error) {
		return PolicyFileContent{}, fs.ErrNotExist
	}}
	s := &Services{cfg: Config{PolicyFile: f}}
	if _, err := s.ApplyPolicyFile(t.Context(), "in a test", "settled"); !errors.Is(err, ErrEditSuperseded) || f.attempted != "old" {
		t.Errorf("got %v after an attempt at %q, want ErrEditSuperseded and no attempt", err, f.attempted)
	}
}
