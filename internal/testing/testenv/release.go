package testenv

import (
	"os"
	"path/filepath"
	"regexp"
)

// UnreleasedVersion returns the version whose heading in CHANGELOG.md ends in "(unreleased)", such as "0.1.0", or "" if there is none.
// Tests may record the data of that version again, and that of no other. The working directory must be within the repository.
func UnreleasedVersion(t Test) string {
	t.Helper()
	dir, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		text, err := os.ReadFile(filepath.Join(dir, "CHANGELOG.md"))
		if err != nil {
			continue
		}
		if heading := regexp.MustCompile(`(?m)^## (\S+) \(unreleased\)`).FindSubmatch(text); heading != nil {
			return string(heading[1])
		}
		return ""
	}
	t.Fatal("no CHANGELOG.md is in or above the working directory")
	return ""
}
