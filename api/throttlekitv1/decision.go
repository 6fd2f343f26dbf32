package throttlekitv1

// TrueRemaining returns how many further requests of cost 1 would be allowed: the field
// exact_remaining if it is present, and otherwise the field remaining. x may be nil.
func (x *Decision) TrueRemaining() int64 {
	if x != nil && x.ExactRemaining != nil {
		return *x.ExactRemaining
	}
	return x.GetRemaining()
}

// TrueRetryAfterMs returns how many ms a denied request must wait: the field exact_retry_after_ms if
// it is present, and otherwise the field retry_after_ms. It is 0 if the request was allowed, or if
// waiting does not help. x may be nil.
func (x *Decision) TrueRetryAfterMs() int64 {
	if x != nil && x.ExactRetryAfterMs != nil {
		return *x.ExactRetryAfterMs
	}
	return x.GetRetryAfterMs()
}
