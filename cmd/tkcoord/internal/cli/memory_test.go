package cli

import (
	"errors"
	"math"
	"testing"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/spf13/pflag"
)

func TestMemoryIsTheLeastThatAnySourceAllows(t *testing.T) {
	const gib = 1 << 30
	fail := func(err error) memlimit.Provider { return func() (uint64, error) { return 0, err } }
	machine, noLimit := memlimit.Limit(16*gib), fail(memlimit.ErrNoLimit)
	unsupported, denied := fail(memlimit.ErrCgroupsNotSupported), fail(errors.New("denied"))
	for name, tt := range map[string]struct {
		sources  memorySources
		flag     string
		want     int64
		isUnsure bool
	}{
		"a machine":                     {sources: memorySources{machine, noLimit, math.MaxInt64}, want: 16 * gib},
		"another operating system":      {sources: memorySources{machine, unsupported, math.MaxInt64}, want: 16 * gib},
		"a container":                   {sources: memorySources{machine, memlimit.Limit(2 * gib), math.MaxInt64}, want: 2 * gib},
		"a limit beyond the machine":    {sources: memorySources{machine, memlimit.Limit(64 * gib), math.MaxInt64}, want: 16 * gib},
		"GOMEMLIMIT":                    {sources: memorySources{machine, noLimit, runtimePercent << 24}, want: 100 << 24},
		"the flag":                      {sources: memorySources{machine, noLimit, math.MaxInt64}, flag: "1GiB", want: gib},
		"a flag beyond the container":   {sources: memorySources{machine, memlimit.Limit(gib), math.MaxInt64}, flag: "4GiB", want: gib},
		"nothing is known":              {sources: memorySources{noLimit, noLimit, math.MaxInt64}},
		"an unreadable container limit": {sources: memorySources{machine, denied, math.MaxInt64}, want: 16 * gib, isUnsure: true},
	} {
		o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
		o.register(flags)
		if tt.flag != "" {
			if err := flags.Set("memory", tt.flag); err != nil {
				t.Fatal(err)
			}
		}
		o.resolveMemory(flags, tt.sources)
		if got := o.tuning.MemoryBytes; got != tt.want || (o.memoryErr != nil) != tt.isUnsure {
			t.Errorf("%s: got %d bytes and %v, want %d", name, got, o.memoryErr, tt.want)
		}
	}
}

func TestDefaultBoundsFitASmallNode(t *testing.T) {
	o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
	o.register(flags)
	if err := flags.Parse([]string{"--max-streams=40000"}); err != nil {
		t.Fatal(err)
	}
	const available = 2 << 30
	o.bounds.fitDefaults(flags, available)
	var total int64
	for _, b := range o.bounds.list() {
		if b.name != "streams" {
			total += int64(*b.limit) * b.unitBytes
		}
	}
	if got := int64(o.bounds.StrangerSlots) * connectionBytes; got == 0 || got > available/16 {
		t.Errorf("unauthenticated connections may take %d bytes", got)
	}
	if total > available/3 || total < available/5 || o.bounds.Streams != 40_000 {
		t.Errorf("the limits are %+v, and allow %d bytes, want nearly a third of the memory and the given streams", o.bounds.Limits, total)
	}
}

func TestConnectionsFitTheOpenFiles(t *testing.T) {
	for _, tt := range []struct {
		args            []string
		openFiles, want int
	}{
		{nil, 0, 50_000}, {nil, 1 << 20, 50_000}, {nil, 1024, 512},
		{[]string{"--max-connections=55000"}, 65_536, 55_000}, {[]string{"--max-connections=60000"}, 65_536, 0},
	} {
		o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
		o.register(flags)
		if err := flags.Parse(tt.args); err != nil {
			t.Fatal(err)
		}
		err := o.bounds.fitToOpenFiles(flags, tt.openFiles)
		if wantsError := tt.want == 0; (err != nil) != wantsError || (err == nil && o.bounds.Connections != tt.want) {
			t.Errorf("%v with %d files: got %d connections and %v, want %d", tt.args, tt.openFiles, o.bounds.Connections, err, tt.want)
		}
	}
}
