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
		checkBalances(all.Policies, first, &problems)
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

// checkBalances adds a problem for each policy whose balance is among the policies, and cannot pay for it. A balance that is
// missing may be in the cluster. files has the file that defines each policy.
func checkBalances(policies []Policy, files map[string]*fileParser, problems *Problems) {
	for i := range policies {
		p := &policies[i]
		if files[p.Then] == nil {
			continue
		}
		balance := &policies[slices.IndexFunc(policies, func(q Policy) bool { return q.Name == p.Then })]
		if err := p.CheckBalance(balance); err != nil {
			t := &fileParser{file: files[p.Name].file}
			t.reject(files[p.Name].lines[p.Name], nil, "policy %q: then: %v", p.Name, err)
			problems.merge(&t.problems)
		}
	}
}
