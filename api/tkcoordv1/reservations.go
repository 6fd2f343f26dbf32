package tkcoordv1

// GetPolicy returns the policy of the request's first part, or "" if the request has no parts.
func (x *ReserveRequest) GetPolicy() string {
	if len(x.GetParts()) == 0 {
		return ""
	}
	return x.Parts[0].GetPolicy()
}
