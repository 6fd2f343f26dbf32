package placement

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

const maxVoters = 5

// parse reads a layout. The letter of a name is the node's site, and x means no site. A non-voter is
// in parentheses, a node that is down ends with -, one that is also replaced with -=, and one that
// never votes with !.
func parse(layout string) (nodes []Node) {
	for word := range strings.FieldsSeq(layout) {
		name := strings.Trim(word, "()-=!")
		nodes = append(nodes, Node{
			Name: name, Site: strings.Trim(name[:1], "x"), IsVoter: word[0] != '(',
			IsDown: strings.Contains(word, "-"), IsReplaced: strings.Contains(word, "="), NeverVotes: strings.Contains(word, "!"),
		})
	}
	return nodes
}

func TestPlan(t *testing.T) {
	for layout, want := range map[string]string{
		"x1 (x2)":                  "",
		"x1 (x2) (x3) (x4) (x5)":   "+x2 +x3",
		"x1 x2 (x3) (x4)":          "+x3",
		"x1 x2 x3 (x4)":            "",
		"x1 x2 x3- (x4) (x5)":      "+x4 +x5",
		"x1 x2 x3 (x4) (x5-)":      "",
		"x1 x2 x3 (x4) (x5!)":      "",
		"x1 x2 x3 x4 x5 (x6) (x7)": "",
		"x1 x2 x3 x4 x5 x6 (x7)":   "",
		"x1 x2 x3 (b1) (b2)":       "",
		"a1 x1 c1 (a2) (a3)":       "", // The second voter may be at a third site.
		"a1 a2 b1 (a3) (a4)":       "",
		"a1 a2 b1 (a3) (b2)":       "+a3 +b2",
		"a1 (a2) (a3) (b1) (c1)":   "+b1 +c1",
		"a1 (b1) (b2)":             "+b1 +b2",
		"a1 a2 (a3) (b1)":          "+a3", // A vote at b would only make the cluster depend on a second site.
		"a1 b1 (a2) (c1)":          "+c1",
		"a1 a2 a3 (a4) (a5)":       "+a4 +a5",
		"a1 a2 a3 (b1) (b2)":       "",
		"a1 a2 a3 (b1) (b2) (c1)":  "+b1 +c1",
		"a1 a2 b1 (b2) (c1)":       "+c1 +b2", // After b2 alone, the loss of b would stop the cluster too.
		"a1 a2 b1 (c1) (c2)":       "+c1 +c2",
		"a1 a2 b1- (c1) (c2)":      "",
		"a1 b1 c1 (a2) (a3)":       "",
		"a1 b1 c1 (a2) (x1)":       "",
		"a1 b1 c1 (a2) (a3) (b2)":  "+a2 +b2",
		"a1 b1 c1 (a2) (d1)":       "+d1 +a2",
		"a1 a2 b1 c1 (a3) (b2)":    "+b2",
		"a1 a2 b1 (c1)":            "+c1 -a2",
		"a1 a2 b1 c1 (b2-)":        " -a2", // b2 has failed between the two promotions.
		"a1 a2 b1 c1 (a3)":         " -a2",
		"a1 a2 b1 c1-":             "",
		"a2 a1 b1 (c1)":            "+c1 -a1", // The first node is the leader.
		"a1 a2 b1 (a3) (c1)":       "+c1 -a2",
		"a1 a2 b1 (c1!)":           "",
		"a1 a2 a3 b1 b2 (c1)":      "+c1 -a3",
		"a1 a2 a3 b1 b2- (c1)":     "",
		"a1 a2 b1 b2 c1 (c2) (d1)": "",
	} {
		nodes := parse(layout)
		c := Plan(nodes, maxVoters, nodes[0].Name)
		got := strings.TrimSuffix("+"+strings.Join(c.Promote, " +"), "+") + strings.TrimSuffix(" -"+c.Demote, " -")
		if got != want {
			t.Errorf("%s: got %q, want %q", layout, got, want)
		}
	}
}

func TestAssess(t *testing.T) {
	const remove = " with tkcoord operator member remove"
	for _, tt := range []struct{ layout, summary, advice string }{
		{"a1 b1 c1", "survives the loss of any one site", ""},
		{"a1 a2 b1 b2 c1-", "loss of site a or b, because it cannot count on c1", "repair or replace c1"},
		{"a1 b1 c1 d1 e1-", "survives", ""},
		{"a1 b1 c1 d1 x1", "survives", ""},
		{"a1 b1 x1-", "loss of site a or b, because it cannot count on x1", "repair or replace x1"},
		{"a1 b1 c1-= (c2)", "cannot count on c1", "first wait until the replacement of c1 is complete"},
		{"a1 b1- c1-", "too few healthy voters", "repair or replace b1 and c1"},
		{"a1 a2 b1-", "loss of site a, because", "repair or replace b1, then add a node at a third site"},
		{"a1", "site a, which has its only voter", "add a node at each of two other sites"},
		{"x1", "the site of its only voter", "set --site on x1, and run nodes at three or more sites"},
		{"a1 x1 x2", "may not survive the loss of a site, because --site is not set on x1 and x2",
			"set --site on x1 and x2, and run nodes at three or more sites"},
		{"a1 a2 a3", "site a, which has 3 of the 3 voters", "add a node at each of two other sites, then remove a3" + remove},
		{"a1 a2 b1", "site a, which has 2 of the 3 voters", "add a node at a third site"},
		{"a1 a2 b1 b2", "site a or b, each of which has half of the voters", "add a node at a third site"},
		{"a1 a2 b1 c1", "site a, which has 2 of the 4 voters", "wait for the leader to demote a voter"},
		{"a1 a2 b1 (c1)", "site a,", "wait for the leader to promote c1"},
		{"a1 a2 b1 (c1!)", "site a,", "restart c1 without --non-voter"},
		{"a1 a2 b1 (c1-)", "site a,", "repair or replace c1"},
		{"a1 a2 a3 a4 a5 (b1) (c1)", "site a, which has 5 of the 5 voters", "remove a5, a4 and a3" + remove},
	} {
		s := Assess(parse(tt.layout), maxVoters)
		if !strings.Contains(s.Summary, tt.summary) || strings.TrimPrefix(s.Advice, "to change that, ") != tt.advice {
			t.Errorf("%s: got %q and %q, want %q and %q", tt.layout, s.Summary, s.Advice, tt.summary, tt.advice)
		}
	}
}

var testSites = []string{"a", "b", "c", "d"}

// drawNodes returns a cluster in which each node has a site. The first node is its leader.
func drawNodes(t *rapid.T) (nodes []Node) {
	voters, sites := rapid.IntRange(1, maxVoters).Draw(t, "voters"), testSites[:rapid.IntRange(1, len(testSites)).Draw(t, "sites")]
	isRare := func(label string) bool { return rapid.IntRange(0, 9).Draw(t, label) == 7 }
	for i := range voters + rapid.IntRange(0, 5).Draw(t, "non-voters") {
		n := Node{Site: rapid.SampledFrom(sites).Draw(t, "site"), IsVoter: i < voters}
		n.Name, n.IsDown, n.NeverVotes = fmt.Sprint(n.Site, i), i > 0 && isRare("down"), !n.IsVoter && isRare("never votes")
		nodes = append(nodes, n)
	}
	return nodes
}

// fatalSites is the definition by brute force. It returns the sites after whose loss no set of running
// voters has more than half of all votes.
func fatalSites(nodes []Node) []string {
	voters := slices.DeleteFunc(slices.Clone(nodes), func(n Node) bool { return !n.IsVoter })
	return slices.DeleteFunc(slices.Clone(testSites), func(lost string) bool {
		for set := range 1 << len(voters) {
			size, isRunning := 0, true
			for i, n := range voters {
				if set&(1<<i) != 0 {
					size, isRunning = size+1, isRunning && !n.IsDown && n.Site != lost
				}
			}
			if isRunning && 2*size > len(voters) {
				return true
			}
		}
		return false
	})
}

// checkOften checks a property for twenty clusters in each case, because there are many layouts and each is cheap.
func checkOften(t *testing.T, holds func(*rapid.T, []Node)) {
	property.Check(t, func(t *rapid.T) {
		for range 20 {
			holds(t, drawNodes(t))
		}
	})
}

func TestPlanNeverLosesASite(t *testing.T) {
	checkOften(t, func(t *rapid.T, nodes []Node) {
		c := Plan(nodes, maxVoters, nodes[0].Name)
		after := c.apply(nodes)
		was, is := fatalSites(nodes), fatalSites(after)
		isNew := func(site string) bool { return !slices.Contains(was, site) }
		if len(is) > len(was) || countVoters(nodes) > 1 && slices.ContainsFunc(is, isNew) {
			t.Fatalf("%v with %+v: the fatal sites change from %v to %v", nodes, c, was, is)
		}
		candidates := namesOf(nodes, func(n Node) bool { return !n.IsVoter && !n.IsDown && !n.NeverVotes })
		mayDemote := 1 - countVoters(nodes)%2 // An odd number of voters tolerates as many failures as the next even number.
		if slices.ContainsFunc(c.Promote, func(name string) bool { return !slices.Contains(candidates, name) }) ||
			!after[0].IsVoter || countVoters(after) > maxVoters || countVoters(after) < countVoters(nodes)-mayDemote {
			t.Fatalf("%v: the change %+v is not allowed", nodes, c)
		}
		if len(c.Promote) == 0 {
			return
		}
		between := fatalSites(Change{Promote: c.Promote[:1]}.apply(nodes))
		if len(between) <= len(was) {
			return
		}
		for _, first := range candidates { // A step that makes things worse for a moment must be unavoidable.
			for _, second := range candidates {
				isAsGood := first != second && len(fatalSites(Change{Promote: []string{first, second}}.apply(nodes))) <= len(is)
				if isAsGood && len(fatalSites(Change{Promote: []string{first}}.apply(nodes))) < len(between) {
					t.Fatalf("%v: %+v passes through the fatal sites %v, which %s and %s would avoid", nodes, c, between, first, second)
				}
			}
		}
	})
}

// The leader stops only when no further promotion of one or two nodes gives an odd number of voters that survives any site.
func TestPlanGrows(t *testing.T) {
	checkOften(t, func(t *rapid.T, nodes []Node) {
		nodes = settle(slices.DeleteFunc(nodes, func(n Node) bool { return n.IsDown }), maxVoters)
		candidates := namesOf(nodes, Node.IsCandidate)
		for _, first := range candidates {
			for _, second := range candidates {
				after := Change{Promote: []string{first, second}}.apply(nodes)
				isHarmless := len(fatalSites(after)) == 0 || len(sitesOf(nodes)) == 1
				if voters := countVoters(after); voters%2 == 1 && voters <= maxVoters && isHarmless {
					t.Fatalf("%v: %s and %s are not promoted", nodes, first, second)
				}
			}
		}
	})
}

var nodeName = regexp.MustCompile(`\b[a-d]\d\b`)

// follow does what the advice says, as an operator would, and lets the leader act after each step.
func follow(nodes []Node, advice string) []Node {
	nodes = settle(nodes, maxVoters)
	for step := range strings.SplitSeq(advice, ", then ") {
		for _, name := range nodeName.FindAllString(step, -1) {
			switch i := slices.IndexFunc(nodes, func(n Node) bool { return n.Name == name }); {
			case strings.Contains(step, "remove"):
				nodes = settle(slices.Delete(nodes, i, i+1), maxVoters)
			case !strings.Contains(step, "wait"):
				nodes[i].IsDown, nodes[i].NeverVotes = false, false
			}
		}
		_, site, _ := strings.Cut(step, "add a node at site ")
		unused := slices.DeleteFunc(slices.Clone(testSites), func(s string) bool {
			return slices.ContainsFunc(nodes, func(n Node) bool { return n.Site == s })
		})
		switch {
		case site != "":
			nodes = append(nodes, Node{Name: "+1", Site: site})
		case strings.Contains(step, "a third site"):
			nodes = append(nodes, Node{Name: "+3", Site: unused[0]})
		case strings.Contains(step, "two other sites"):
			nodes = append(nodes, Node{Name: "+2", Site: unused[0]}, Node{Name: "+3", Site: unused[1]})
		}
		nodes = settle(nodes, maxVoters)
	}
	return nodes
}

func TestAssessIsTrueAndItsAdviceWorks(t *testing.T) {
	checkOften(t, func(t *rapid.T, nodes []Node) {
		s, fatal := Assess(nodes, maxVoters), fatalSites(nodes)
		hasQuorum := !strings.Contains(s.Summary, "too few")
		if s.Survives != (len(fatal) == 0) || hasQuorum && !slices.Equal(s.CriticalSites, fatal) {
			t.Fatalf("%v: got %+v, and the fatal sites are %v", nodes, s, fatal)
		}
		if after := follow(slices.Clone(nodes), s.Advice); len(fatalSites(after)) > 0 {
			t.Fatalf("%v: the advice %q leads to %v", nodes, s.Advice, after)
		}
	})
}
