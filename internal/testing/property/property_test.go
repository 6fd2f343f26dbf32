package property

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

// childVariable is set in the processes that TestCheck starts.
const childVariable = "TEST_AS_FAILING_PROPERTY"

// TestCheck runs a failing property in processes of its own, because Check reads its settings once.
func TestCheck(t *testing.T) {
	if os.Getenv(childVariable) != "" {
		Check(t, func(t *rapid.T) { t.Fatal(rapid.Bool().Draw(t, "anything")) })
		return
	}
	program, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for _, test := range []struct {
		name, env, args string
		want            uint64
	}{
		{name: "nothing is set", want: 1},
		{name: "TKTEST_SEED", env: "TKTEST_SEED=5", want: 5},
		{name: "a TKTEST_SEED of 0 is not random", env: "TKTEST_SEED=0", want: 1},
		{name: "RAPID_SEED", env: "TKTEST_SEED=5 RAPID_SEED=6", want: 6},
		{name: "the flag", env: "TKTEST_SEED=5 RAPID_SEED=6", args: "-rapid.seed=7", want: 7},
	} {
		t.Run(test.name, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), program, strings.Fields("-test.run=^TestCheck$ "+test.args)...)
			cmd.Dir, cmd.Env = t.TempDir(), strings.Fields(childVariable+"=1 "+test.env)
			out, _ := cmd.CombinedOutput() // The property fails.
			if want := fmt.Sprintf(`-rapid.seed=%d\b`, test.want); !regexp.MustCompile(want).Match(out) {
				t.Errorf("the output does not name the seed %d:\n%s", test.want, out)
			}
			if files, err := os.ReadDir(cmd.Dir); err != nil || len(files) > 0 {
				t.Errorf("the failure left the files %v, %v", files, err)
			}
		})
	}
}
