package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// A FileProblem says what is wrong with a file that a node reads again while it runs.
type FileProblem struct {
	// Flag is the name of the flag that names the file, without hyphens in front.
	Flag    string
	Problem string
}

// PreventsStart reports whether a node with a condition of this cause may fail to start again.
func (c Cause) PreventsStart() bool { return c == FileInvalid || c == CertificateExpired }

func (d *derivation) addFiles() {
	if d.UncertifiedHost != "" {
		d.add(CertificateMismatch, "its certificate does not name "+d.UncertifiedHost+", at which other nodes and clients dial it",
			fmt.Sprintf("run tkcoord cert node %s --host %s, and replace the node's files, which needs no restart",
				d.Node, d.UncertifiedHost))
	}
	for _, f := range d.InvalidFiles {
		d.add(FileInvalid, fmt.Sprintf("its file of --%s is invalid: %s", f.Flag, strings.ReplaceAll(f.Problem, "\n", "; ")),
			"correct the file, which needs no restart; until then a change in it, such as a revocation, may have no effect, "+
				"and the node may not start again")
	}
	if d.PolicyFileProblem != "" {
		d.add(PolicyFileRefused, "it keeps its earlier policies, because it has refused its policy file: "+d.PolicyFileProblem,
			d.PolicyFileAdvice)
	}
	d.addBackups()
	d.addJournal()
	for _, flag := range slices.Sorted(maps.Keys(d.DifferingFiles)) {
		nodes := strings.Join(slices.Sorted(slices.Values(d.DifferingFiles[flag])), " and ")
		d.add(FileDiffers, fmt.Sprintf("its file of --%s differs from that of %s", flag, nodes),
			"copy the right file to all nodes; until then a node may accept a credential that another one has revoked")
	}
}
