package wire

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// explainKey says in sentences whether the key's next request would be allowed, and otherwise why not
// and what can be done about it. It needs all fields of s but the explanation. It names no command that changes
// a key, because the console and the APIs show the same text.
func explainKey(s *tkcoordv1.KeyStatus, hasOverdraft bool) string {
	if s.Unenforced {
		enforced := proto.CloneOf(s)
		for _, x := range append(enforced.Windows, enforced) {
			x.Allowed, x.Unenforced = x.Reason == 0, false
		}
		if s.Then != "" {
			enforced.Then = ""
			return "The policy is in shadow mode, so it denies nothing and draws nothing from the balance. " +
				"If its limit alone were enforced: " + explainKey(enforced, hasOverdraft)
		}
		return "The policy is in shadow mode, and denies nothing. If it were enforced: " + explainKey(enforced, hasOverdraft)
	}
	sentences := []string{cmp.Or(explainBalance(s), explainDecision(s, hasOverdraft))}
	if w := bindingWindow(s); w != nil {
		sentences = []string{"The window " + w.Window + " decides.", explainDecision(w, hasOverdraft)}
	}
	for _, w := range s.Windows {
		if w.Unenforced && w.Reason != 0 && s.Allowed {
			sentences = append(sentences, "The window "+w.Window+" would deny them if it were not in shadow mode.")
		}
	}
	if n := cmp.Or(bindingWindow(s), s).Assumed; n > 0 {
		sentences = append(sentences, fmt.Sprintf("%d assumed units count against the limit too, because the cluster cannot know "+
			"whether they were admitted.", n))
	}
	if plan := s.Record.GetPlan(); plan != "" && s.Source != tkcoordv1.LimitSource_LIMIT_SOURCE_RECORD {
		sentences = append(sentences, fmt.Sprintf("The key's record names the plan %s, which the policy no longer has.", plan))
	}
	if h := s.Home; h.GetUsageAgeMs() > 0 {
		sentences = append(sentences, fmt.Sprintf("These figures lack what the key's home, the region %s, has admitted in the last %s. "+
			"The nodes of that region show the current usage.", h.Region, formatWait(h.UsageAgeMs)))
	}
	if s.Home.GetLacksChange() {
		sentences = append(sentences, ExplainPendingHome(s.Home.Region))
	}
	return strings.Join(sentences, " ")
}

// explainCrowding returns the sentences, after a space, that say what helps a key that is denied because of other keys. It returns ""
// for any other key.
func explainCrowding(s *fsm.KeyStatus) string {
	crowding := s.Crowding
	for i := range s.Windows {
		crowding = cmp.Or(crowding, s.Windows[i].Crowding)
	}
	if crowding == 0 {
		return ""
	}
	return " The policy " + crowding.Problem() + ". To change that, " + crowding.Advice() + "."
}

// ExplainPendingHome says in a sentence that the named region, which is the home of a changed key, does not have the change yet.
func ExplainPendingHome(region string) string {
	return "The region " + region + " has not answered, so the latest change applies there only when its link to the root returns."
}

// ExplainUndecidedKey changes the status of a key to say that the cluster does not decide its requests, for
// the reason why. A block and shadow mode need no decision, so it leaves the status of such a key alone.
func ExplainUndecidedKey(s *tkcoordv1.KeyStatus, why string) {
	if s.Unenforced || strategy.PropertiesOf(strategy.Reason(s.Reason)).IsBlock {
		return
	}
	const undecided = "Requests are not decided at present, and the fail mode applies to them: "
	if !s.Allowed {
		s.Explanation = undecided + why + ". Apart from that: " + s.Explanation
		return
	}
	s.Allowed, s.Reason = false, throttlekitv1.Reason(strategy.ReasonUnavailable)
	s.Explanation = undecided + why + ". The key itself is within its limit."
}

// IsKeyBlocked reports whether the key of s is denied whatever its usage is, or would be without shadow mode.
func IsKeyBlocked(s *tkcoordv1.KeyStatus) bool {
	return s.HasBlockingRecord() || s.BlockedUntilMs != 0 || strategy.PropertiesOf(strategy.Reason(s.Reason)).IsBlock
}

// bindingWindow returns the status of the window that determines the decision in s, or nil if the policy's
// own limit or a block of the whole key does.
func bindingWindow(s *tkcoordv1.KeyStatus) (binding *tkcoordv1.KeyStatus) {
	if IsKeyBlocked(s) {
		return nil
	}
	for _, w := range s.Windows {
		least := cmp.Or(binding, s)
		hasFewer := s.Allowed && !w.Unlimited && (least.Unlimited || w.Remaining < least.Remaining)
		denies := !s.Allowed && w.Reason == s.Reason && w.RetryAfterMs == s.RetryAfterMs
		if (hasFewer || denies) && !w.Unenforced {
			binding = w
		}
	}
	return binding
}

// explainBalance replaces explainDecision if the decision depends on the balance that the policy names, and otherwise returns "".
func explainBalance(s *tkcoordv1.KeyStatus) string {
	if s.Then == "" || s.Unlimited {
		return ""
	}
	capacity := s.Limit + s.ToppedUp
	balance := fmt.Sprintf("the balance %s has %d", s.Then, s.Balance)
	switch {
	case s.Balance < 0:
		balance = fmt.Sprintf("the balance %s is overdrawn by %d", s.Then, -s.Balance)
	case s.Remaining < s.Balance:
		balance += ", which cannot be spent while the key is blocked or on hold there"
	}
	reason := strategy.Reason(s.Reason)
	switch {
	case s.Allowed:
		return fmt.Sprintf("Requests are allowed: %d units remain. The key has used %d of its allowance of %d, and %s.",
			s.Remaining, s.Used, capacity, balance)
	case !strategy.PropertiesOf(reason).LimitReached && !strategy.PropertiesOf(reason).ExceedsCapacity:
		return ""
	}
	text := fmt.Sprintf("Requests are denied, because the key has used %d of its allowance of %d, which comes from %s, and %s.",
		s.Used, capacity, describeSource(s), balance)
	if s.RetryAfterMs > 0 {
		text += " The next request is allowed in " + formatWait(s.RetryAfterMs) + "."
	}
	return text + " To allow requests now, top up the balance, or raise the key's limit."
}

func explainDecision(s *tkcoordv1.KeyStatus, hasOverdraft bool) string {
	capacity := cmp.Or(s.Burst, s.Limit) + s.ToppedUp
	switch {
	case s.Allowed && s.Unlimited:
		return "Requests are allowed, because the key is unlimited."
	case s.Allowed && hasOverdraft:
		return fmt.Sprintf("Checks are allowed: %d of %d tokens remain. The check that crosses the budget is the last to be allowed.",
			s.Remaining, capacity)
	case s.Allowed:
		return fmt.Sprintf("Requests are allowed: %d of %d units remain.", s.Remaining, capacity)
	}
	retry := " The next request is allowed in " + formatWait(s.RetryAfterMs) + "."
	if s.RetryAfterMs == 0 {
		retry = ""
	}
	const denied = "Requests are denied, because "
	reason := strategy.Reason(s.Reason)
	switch {
	case reason == strategy.ReasonLimit && s.InFlight:
		return fmt.Sprintf("Requests wait or are denied, because the key has %d in flight and %d waiting, "+
			"and its limit of %d comes from %s. To allow more at once, raise the key's limit.",
			s.Used, s.Waiting, s.Limit, describeSource(s))
	case reason == strategy.ReasonLeasedElsewhere && s.Home != nil:
		return denied + "the key's home region and the root cannot reach each other, and this side has used its half of the limit."
	case reason == strategy.ReasonLimit && s.Weight != 0:
		return fmt.Sprintf(denied+"the tenants have used the whole of their shared budget, this one %d units of it.%s "+
			"To allow requests sooner, raise the policy's limit, or reset the key's count.", s.Used, retry)
	}
	switch reason {
	case strategy.ReasonLimit:
		return fmt.Sprintf(denied+"the key has used %d of its %d units, and its limit comes from %s.%s "+
			"To allow requests sooner, raise the key's limit, or reset its count.",
			s.Used, capacity, describeSource(s), retry)
	case strategy.ReasonTooLarge:
		return denied + fmt.Sprintf("the key's limit of %d, which comes from %s, has no room for one unit. ", s.Limit, describeSource(s)) +
			"Give the key a plan or a limit of its own."
	case strategy.ReasonInsufficientBalance:
		if !s.Prepaid {
			return fmt.Sprintf(denied+"the key has used %d units of its lifetime allowance of %d, which comes from %s. "+
				"To allow requests, raise the key's limit, or reset its count.", s.Used, s.Limit, describeSource(s))
		}
		if debt := s.Used + s.Assumed - capacity; debt > 0 {
			return fmt.Sprintf(denied+"the key's prepaid balance is overdrawn by %d. A top-up pays that first.", debt)
		}
		return denied + "the key's prepaid balance is empty. To allow requests, top the key up."
	case strategy.ReasonBlocked:
		return denied + explainBlock(s, retry)
	case strategy.ReasonLeasedElsewhere:
		return denied + "the rest of the limit is leased to holders that have not returned it. Look for an edge or a region that has " +
			"crashed or is cut off, or top the key up."
	case strategy.ReasonReserved:
		return denied + "open reservations hold the rest of the limit. Units become free as soon as one is settled for less than " +
			"its estimate. If this persists, lower the estimates or raise the limit."
	case strategy.ReasonFairShare:
		return denied + "the rest of the shared budget is kept for other tenants." + retry +
			" To give the key a larger share, raise its weight."
	case strategy.ReasonTooManyKeys:
		return denied + "the policy has had too many keys to count this one exactly, so its count may be too high."
	case strategy.ReasonRecovering:
		if s.InFlight {
			return denied + "the cluster was recovered, and permits from before that may still be in use." + retry
		}
		return denied + "the cluster was recovered, and may have lost the key's latest usage." + retry +
			" An operator can end this recovery hold now (tkcoord policy reopen)."
	default:
		return denied + "of the reason " + reason.String() + "." + retry
	}
}

// explainBlock completes the sentence that explains a denial with the reason BLOCKED.
func explainBlock(s *tkcoordv1.KeyStatus, retry string) string {
	if s.PausedUntilMs != 0 && s.PausedUntilMs == s.BlockedUntilMs {
		return "the key is paused, as applications request when a partner tells them to slow down." + retry +
			" To allow requests sooner, unblock the key."
	}
	own, shared := s.Record, s.SharedRecord
	switch {
	case own.GetBlocked() && shared.GetBlocked():
		return fmt.Sprintf("the key is blocked %s, and under the policy %s %s. To allow requests, lift both blocks.",
			describeBlockEnd(own), s.PlansFrom, describeBlockEnd(shared))
	case own.GetBlocked():
		return "the key is blocked " + describeBlockEnd(own) + ". To allow requests, lift the block."
	case shared.GetBlocked():
		return fmt.Sprintf("the key is blocked %s under the policy %s, from which this one takes its plans. "+
			"To allow requests, lift the block there.", describeBlockEnd(shared), s.PlansFrom)
	}
	return "the policy has blocked the key after it exceeded its limit." + retry + " A reset ends the block."
}

// describeBlockEnd says how long the block of a record lasts.
func describeBlockEnd(r *tkcoordv1.KeyRecord) string {
	if r.BlockedUntilMs == 0 {
		return "without an end"
	}
	return "until " + time.UnixMilli(r.BlockedUntilMs).UTC().Format(time.RFC3339)
}

// describeSource names the origin of the key's limit.
func describeSource(s *tkcoordv1.KeyStatus) string {
	switch {
	case s.Plan != "":
		return "the plan " + s.Plan
	case s.Pattern != "":
		return "the pattern " + s.Pattern
	case s.Source == tkcoordv1.LimitSource_LIMIT_SOURCE_RECORD:
		return "its own record"
	}
	return "the policy"
}

// formatWait formats a time in ms, and rounds it up to the smallest unit that it uses.
func formatWait(ms int64) string {
	const second, hour, day = 1000, 3600 * 1000, 24 * 3600 * 1000
	switch {
	case ms > 2*day:
		const hoursPerDay = day / hour
		hours := (ms + hour - 1) / hour
		days := fmt.Sprintf("%d days", hours/hoursPerDay)
		switch hours % hoursPerDay {
		case 0:
			return days
		case 1:
			return days + " 1 hour"
		}
		return fmt.Sprintf("%s %d hours", days, hours%hoursPerDay)
	case ms > 2*hour:
		return fmt.Sprintf("%d hours", (ms+hour-1)/hour)
	case ms > second:
		ms = (ms + second - 1) / second * second
	}
	return (time.Duration(ms) * time.Millisecond).String()
}
