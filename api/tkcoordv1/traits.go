package tkcoordv1

// DescribedWindowMs returns the length of the fixed window that a decision under the policy describes, or 0 if there is
// none or it is not known. isOverLimit is true for a denial by one of the policy's windows, which window then names. isFallback is true
// for a decision of the policy's fallback.
func (t *PolicyTraits) DescribedWindowMs(isOverLimit, isFallback bool, window string) int64 {
	if isFallback {
		return t.GetFallbackWindowMs()
	}
	if length, ok := t.GetWindowMsByName()[window]; ok && isOverLimit {
		return length
	}
	return t.GetWindowMs()
}
