package repotest

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestLinkedModules compares edge/modules.txt with the modules that the SDK's public packages link.
func TestLinkedModules(t *testing.T) {
	const path = "edge/modules.txt"
	text, err := os.ReadFile(filepath.Join(repositoryRoot, path))
	if err != nil {
		t.Fatal(err)
	}
	var want []string
	for line := range strings.Lines(string(text)) {
		if !strings.HasPrefix(line, "#") {
			want = append(want, strings.Fields(line)...)
		}
	}

	public := slices.DeleteFunc(goList(t, "./edge/..."), isInternal)
	got := goList(t, append([]string{"-deps", "-f", "{{with .Module}}{{if not .Main}}{{.Path}}{{end}}{{end}}"}, public...)...)
	slices.Sort(got)
	got = slices.Compact(got)
	if !slices.Equal(got, want) {
		t.Errorf("the SDK links these modules:\n%s\n\nbut %s lists:\n%s", strings.Join(got, "\n"), path, strings.Join(want, "\n"))
	}
}

// goList runs "go list" for Linux, so that the result is the same on every machine, and returns the
// words of its output.
func goList(t *testing.T, args ...string) []string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", append([]string{"list"}, args...)...)
	cmd.Dir = repositoryRoot
	cmd.Env = append(os.Environ(), "GOOS=linux", "GOARCH=amd64")
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v: %v", cmd, err)
	}
	return strings.Fields(string(out))
}
