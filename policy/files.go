package policy

import "slices"

// A Source is the content of one policy file. Name identifies the file in error messages.
type Source struct {
	Name string
	Data []byte
}

// ParseAll reads several policy files as one set of policies. Each file is read as by [Parse], so the files may have different
// formats, and the defaults of one file do not apply to another. If strict is true, the warnings about likely
// mistakes in a file of ThrottleKit are errors. The policies of an accepted file do not depend on strict.
//
// It is a problem if two files define the same policy or the same domain of envoyproxy/ratelimit, even with equal contents, and if
// the files together have more than MaxPolicies policies. The error is a *Problems with the problems of all files, in the order of
// sources.
func ParseAll(sources []Source, strict bool) (File, error) {
	var all File
	var problems Problems
	first := map[string]*fileParser{} // the file that defines each policy
	pools := map[[2]string]string{}
	for _, source := range sources {
		t := &fileParser{file: source.Name, lines: map[string]int{}, domainOf: map[string]string{}, pools: pools}
		policies := t.parse(source.Data, strict)
		t.rejectRedefined(policies, first)
		before := len(all.Policies)
		all.Policies = append(all.Policies, policies...)
		if before > 0 && before <= MaxPolicies && len(all.Policies) > MaxPolicies {
			t.reject(0, nil, "got %d policies together with the files before this one: at most %d are allowed",
				len(all.Policies), MaxPolicies)
		}
		t.problems.sort()
		t.warnings.sort()
		problems.merge(&t.problems)
		all.Warnings.merge(&t.warnings)
	}
	if len(problems.List) == 0 {
		checkReferences(all.Policies, first, &problems, &all.Warnings)
	}
	if len(problems.List) > 0 {
		return File{}, &problems
	}
	slices.SortFunc(all.Policies, compareNames)
	return all, nil
}

// rejectRedefined reports the policies of this file that an earlier file defines, and adds the others to first. A domain that two
// files define is reported once, not once for each policy that is derived from it.
func (t *fileParser) rejectRedefined(policies []Policy, first map[string]*fileParser) {
	for _, p := range policies {
		other := first[p.Name]
		if other == nil || other == t {
			first[p.Name] = t
			continue
		}
		domain, derived := t.domainOf[p.Name]
		if !derived {
			domain, derived = other.domainOf[p.Name]
		}
		switch {
		case p.Kind == Domain:
			t.reject(t.lines[p.Name], nil, "domain %q is already defined at %s:%d: define each domain in one file",
				p.EnvoyDomain(), other.file, other.lines[p.Name])
		case !derived || t.lines[domain] == 0 || other.lines[domain] == 0:
			t.reject(t.lines[p.Name], nil, "policy %q is already defined at %s:%d: define each policy in one file",
				p.Name, other.file, other.lines[p.Name])
		}
	}
}

// checkReferences adds a problem for each policy that does not suit its balance or the source of its plans, and for each that reuses the
// name of a plan. A balance or a source that is missing may be in the cluster. files has the file that defines each policy.
func checkReferences(policies []Policy, files map[string]*fileParser, problems, warnings *Problems) {
	report := func(to *Problems, name, key string, err error) {
		if t := files[name]; err != nil {
			to.add(t.file, t.lines[name], nil, "policy %q: %s: %v", name, key, err)
		}
	}
	all, positions := make([]*Policy, len(policies)), make(map[string]int, len(policies))
	for i := range policies {
		all[i], positions[policies[i].Name] = &policies[i], i
	}
	for _, p := range all {
		if i, isHere := positions[p.Then]; isHere {
			report(problems, p.Name, "then", p.CheckBalance(all[i]))
		}
		if i, isHere := positions[p.PlansFrom]; isHere && p.IsDependent() {
			report(problems, p.Name, "plansFrom", p.CheckPlanSource(all[i]))
		}
	}
	for reused := range ReusedPlans(all, func(string) *Policy { return nil }) {
		report(problems, reused.Policy, plansKey.name, reused)
	}
	// A file does not say which policy has had a plan first. If a policy without plansFrom follows one that names itself, a cluster that
	// has only the latter refuses the file, and any other cluster accepts it.
	ifNamesItself := func(name string) *Policy {
		if p := all[positions[name]]; p.PlansFrom == name {
			return p
		}
		return nil
	}
	for reused := range ReusedPlans(all, ifNamesItself) {
		if positions[reused.Other] < positions[reused.Policy] {
			report(warnings, reused.Policy, plansKey.name, reused)
		}
	}
}
