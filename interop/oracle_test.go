package main

import (
	"flag"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/debs"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// long also runs the tests that install third-party programs. .ci/nightly sets it.
var long = flag.Bool("long", false, "also install Redis, and have the scripts of throttlekit-py decide beside us")

// longestCheck is how long the sequences of one strategy may take on a busy machine: fewer
// of them are drawn then.
const longestCheck = 3 * time.Second

// The scripts inside throttlekit-py decide random sequences of every strategy as package
// strategy does, in all fields. A difference is shrunk to a short sequence.
//
//	go test ./interop -run Oracle -long -rapid.seed N    # repeats a run
func TestOracle(t *testing.T) {
	r := openReference(t)
	set := func(name, value string) {
		if err := flag.Set("rapid."+name, value); err != nil {
			t.Fatal(err)
		}
	}
	set("shrinktime", "10s")
	if !given("rapid.checks") {
		set("checks", "150")
	}
	t.Run("defects", func(t *testing.T) { testDefects(t, r) })
	for _, name := range slices.Sorted(maps.Keys(draws)) {
		t.Run(string(name), func(t *testing.T) {
			asked, admitted, differ, begin := 0, 0, false, time.Now()
			property.Check(t, func(rt *rapid.T) {
				if asked > 1000 && !differ && time.Since(begin) > longestCheck {
					return
				}
				differ = true // if compare does not return
				a, b := r.compare(rt, draws[name](rt))
				asked, admitted, differ = asked+a, admitted+b, false
			})
			t.Logf("%d decisions agree, %d of them admissions", asked, admitted)
			if asked < 1000 || admitted < asked/10 || admitted > asked*9/10 {
				t.Errorf("%d of %d were admitted: that says little", admitted, asked)
			}
		})
	}
}

// given reports whether a flag was on the command line.
func given(name string) (is bool) {
	flag.Visit(func(f *flag.Flag) { is = is || f.Name == name })
	return is
}

// openReference starts the reference, or skips the test and says what could not be had.
func openReference(t *testing.T) *reference {
	t.Helper()
	if !*long {
		t.Skip("only with -long: it installs Redis and throttlekit-py")
	}
	t.Chdir("..") // where the program runs
	tools := &tools{missing: make(map[string]string)}
	tools.installPython(t.Context(), defaultCache())
	if why, missing := tools.missing["python"]; missing {
		testenv.SkipMissing(t, "python", tail([]byte(why)))
	}
	root, err := debs.Get(t.Context(), "redis-tools", "redis-server", "libatomic1", "libjemalloc2", "liblzf1", "libfaketime")
	if err != nil {
		testenv.SkipMissing(t, "redis", tail([]byte(err.Error())))
	}
	return startReference(t, root, tools.python)
}

// compare has both sides decide one sequence, and returns how many requests it had and
// how many were admitted.
func (r *reference) compare(t *rapid.T, w oracleCase) (asked, admitted int) {
	st, err := strategy.New(w.params)
	if err != nil {
		t.Skip(err) // out of the range that we take
	}
	if err := r.client.FlushAll(t.Context()).Err(); err != nil {
		t.Fatal(err)
	}
	// From 2004 to 2039 the doubles that hold instants are equally far apart.
	now := rapid.Int64Range(1<<40, 1<<41-1<<38).Draw(t, "begin")
	states := make(map[string]*strategy.State)
	var transcript strings.Builder
	for _, a := range w.asks(t) {
		now += a.After
		if now >= int64(clock.MaxInstant) {
			break
		}
		if states[a.Key] == nil {
			states[a.Key] = &strategy.State{}
		}
		ours := asContract(st.Check(states[a.Key], now, float64(a.Cost)))
		theirs, err := r.decide(t, &w, a.Key, now, a.Cost)
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&transcript, "\n%d %s costs %d: %+v", now, a.Key, a.Cost, theirs)
		if ours != saturated(theirs) {
			t.Fatalf("%+v\nthe scripts answer%s\nand the last one we answer %+v", w.params, &transcript, ours)
		}
		asked++
		if ours.Allowed {
			admitted++
		}
	}
	return asked, admitted
}

// asContract returns the fields of d that the contract defines, with the values that its clients get.
func asContract(d strategy.Decision) strategy.Decision {
	return strategy.Decision{
		Allowed: d.Allowed, Limit: d.Limit, Remaining: d.ContractRemaining(), ResetAt: d.ResetAt, RetryAfter: d.ContractRetryAfter(),
	}
}

// saturated returns a decision of a script with the largest number in place of those that
// do not fit: Redis makes the smallest one of them.
func saturated(d strategy.Decision) strategy.Decision {
	for _, x := range []*int64{&d.ResetAt, &d.RetryAfter} {
		if *x == math.MinInt64 {
			*x = math.MaxInt64
		}
	}
	return d
}

// decide asks the script of an oracleCase at an instant.
func (r *reference) decide(t asker, w *oracleCase, key string, now, cost int64) (strategy.Decision, error) {
	args := maps.Clone(w.args)
	args["now"], args["cost"] = 0, float64(cost)
	r.setClock(t, now)
	if w.window == nil {
		return r.check(t.Context(), w.script, key, args)
	}
	start, end := w.window(now)
	length := end - start
	args["windowMs"], args["now"] = float64(length), float64(length+now-start)
	d, err := r.check(t.Context(), w.script, fmt.Sprint(key, " ", start), args)
	d.ResetAt += start - length
	return d, err
}
