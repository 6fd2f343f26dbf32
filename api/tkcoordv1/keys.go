package tkcoordv1

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// WindowPath, followed by the name of a window, is the path of that window's exception in KeyChange.UpdateMask.
const WindowPath = "windows."

// PresentPaths returns the sorted paths of the update mask that selects the fields which are present in x. x may be nil.
func (x *KeyRecord) PresentPaths() (paths []string) {
	x.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		if !field.IsMap() {
			paths = append(paths, string(field.Name()))
		}
		return true
	})
	for name := range x.GetWindows() {
		paths = append(paths, WindowPath+name)
	}
	slices.Sort(paths)
	return paths
}

// SetWindow stores the exception for the named window in x.
func (x *KeyRecord) SetWindow(name string, exception *WindowException) {
	if x.Windows == nil {
		x.Windows = map[string]*WindowException{}
	}
	x.Windows[name] = exception
}

// PlanRecord returns the record that has the key's plan and billing period, or nil. x may be nil.
func (x *KeyStatus) PlanRecord() *KeyRecord {
	if x.GetPlansFrom() != "" {
		return x.SharedRecord
	}
	return x.GetRecord()
}

// HasBlockingRecord reports whether the key's own record or its shared record blocks it. x may be nil.
func (x *KeyStatus) HasBlockingRecord() bool {
	return x.GetRecord().GetBlocked() || x.GetSharedRecord().GetBlocked()
}

// PolicyOf returns the name of the policy to which a change of the request applies.
func (x *SetKeysRequest) PolicyOf(c *KeyChange) string { return cmp.Or(c.GetPolicy(), x.GetPolicy()) }

// Policies returns the sorted names of the policies that the request changes, or its own policy if it has no changes.
func (x *SetKeysRequest) Policies() []string {
	if len(x.GetChanges()) == 0 {
		return []string{x.GetPolicy()}
	}
	names := make([]string, len(x.Changes))
	for i, c := range x.Changes {
		names[i] = x.PolicyOf(c)
	}
	slices.Sort(names)
	return slices.Compact(names)
}
