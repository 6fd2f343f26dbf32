package tkcoordv1

// DescribedWindowMs returns the length of the fixed window that a decision under the policy describes, or 0 if there is
// none or it is not known. isOverLimit is true for a denial by one of the policy's windows, which window then names.
func (t *PolicyTraits) DescribedWindowMs(isOverLimit bool, window string) int64 {
	if length, ok := t.GetWindowMsByName()[window]; ok && isOverLimit {
		return length
	}
	return t.GetWindowMs()
}
