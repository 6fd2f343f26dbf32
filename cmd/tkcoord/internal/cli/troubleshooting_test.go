package cli

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// quotedMessage matches a message that the troubleshooting page quotes: code at the start of a table
// row, or after "logs". A command is not a message, and neither is a single word.
var quotedMessage = regexp.MustCompile("(?m)(?:^\\| | logs )`([^`]+ [^`]+)`")

// Users search docs/operators/troubleshooting.md for the text that they see, so each message that it
// quotes must still be in the source. In a quotation, ... stands for a variable part.
func TestTroubleshootingQuotesRealMessages(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../../../docs/operators/troubleshooting.md")
	if err != nil {
		t.Fatal(err)
	}
	source := readSource(t, "cmd", "edge", "federation", "fsm", "internal", "policy", "server", "transport")
	source += "connection refused; x509: certificate is valid for" // from the standard library
	quotes := quotedMessage.FindAllStringSubmatch(string(page), -1)
	if len(quotes) < 30 {
		t.Errorf("only %d messages were found", len(quotes))
	}
	for _, quote := range quotes {
		if strings.HasPrefix(quote[1], "tkcoord ") {
			continue
		}
		// Wrapped errors are joined by colons, so each part is looked up by itself.
		for part := range strings.SplitSeq(strings.ReplaceAll(quote[1], "...", ":"), ":") {
			if !strings.Contains(source, strings.TrimSpace(part)) {
				t.Errorf("the page quotes %q, but the source does not contain %q", quote[1], part)
			}
		}
	}
}

// readSource returns the text of the Go files below directories of the repository, without tests.
func readSource(t *testing.T, dirs ...string) string {
	t.Helper()
	var source strings.Builder
	for _, dir := range dirs {
		err := filepath.WalkDir(filepath.Join("../../../..", dir), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(path)
			source.Write(text)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return source.String()
}
