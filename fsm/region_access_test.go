package fsm

import "testing"

// A name that can match no policy would confine a region to less than its operator intended.
func TestPoliciesOfARegionAreValidated(t *testing.T) {
	names := map[string]bool{"api": true, "login-*": true, "*": true, "": false, " api": false, "a*b": false, "a\n": false}
	for name, isValid := range names {
		err := ChangeRegion{Action: AddRegion, Name: "eu", Policies: []string{name}}.Validate()
		if (err == nil) != isValid {
			t.Errorf("the name %q gets the error %v", name, err)
		}
	}
}
