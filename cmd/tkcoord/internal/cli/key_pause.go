package cli

import (
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newKeyPauseCommand(a *cli) *cobra.Command {
	var plan string
	cmd := &cobra.Command{
		Use:   "pause POLICY KEY DURATION",
		Short: "Deny all requests of a key for up to an hour",
		Long: `Deny all requests of a key for up to an hour, for example because a partner has
answered 429. Pauses do not add up: the latest end applies. To end a pause
early, use 'tkcoord key unblock'.

Any caller that may charge the policy may pause its keys, except unlimited ones.
A pause is neither part of the key's record nor written to the audit log.`,
		Example: `  tkcoord key pause api crawler 30s`,
		Args:    wantArgs(3, 3, "POLICY, KEY and DURATION"),
	}
	addPlanFlag(cmd, &plan)
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		duration, err := time.ParseDuration(args[1])
		ms := duration.Milliseconds()
		if err != nil || ms < 1 || ms > int64(fsm.MaxPause) {
			return usagef("DURATION: got %q, want a duration from 1ms to 1h, such as 30s", args[1])
		}
		req := &tkcoordv1.PauseKeyRequest{Policy: s.policy, Key: s.sentKey(args[0]), Shortened: s.shortened, Plan: plan, DurationMs: &ms}
		res, err := callKeys(s, retrySafe, req, tkcoordv1.KeysClient.PauseKey)
		if err != nil {
			return err
		}
		s.warnOfPendingHomes(res.PendingHomes...)
		if s.opts.output == formatJSON {
			return writeJSON(s.stdout, jsonv1.KeyPausedOf(res))
		}
		return s.print("paused until %s\n", formatSeconds(res.PausedUntilMs))
	})
}
