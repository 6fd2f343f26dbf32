package eval

import (
	"context"
	"fmt"
	"math"
	"os"
	"strings"
	"testing"
	"time"
)

// TestTable: the edges still use a budget as well as docs/evaluation.md says, with as many
// exchanges.
func TestTable(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/evaluation.md")
	if err != nil {
		t.Fatal(err)
	}
	table := string(text)
	for _, c := range Grid() {
		if c.Edges != 32 || c.Load != 1 {
			continue
		}
		_, cells, _ := strings.Cut(table, fmt.Sprintf("| %s | 0.8 | 1 |", c.Shape))
		_, cells, _ = strings.Cut(cells, "| 32 edges |")
		var before, used, exchanges float64
		var best string
		if _, err := fmt.Sscanf(cells, "%f, %f %s | %f, %f", &before, &exchanges, &best, &used, &exchanges); err != nil {
			t.Fatalf("%v: %v in the table", c, err)
		}
		r, err := Run(c, Rule{Name: Forecast})
		if err != nil {
			t.Fatal(err)
		}
		if r.Used < enough || math.Abs(r.Exchanges-exchanges) > 0.1*exchanges || r.Over > 0 {
			t.Errorf("%v: %.4f used with %.0f exchanges, %d over the limit; the table has %.4f and %.0f",
				c, r.Used, r.Exchanges, r.Over, used, exchanges)
		}
	}
}

// TestShapes: each shape makes the demand that it is asked for, and no rule exceeds the limit.
func TestShapes(t *testing.T) {
	t.Parallel()
	for _, shape := range Shapes {
		c := Case{shape, 1.5, 8, 500, time.Second, warmUp + 10, 5 * time.Millisecond, 7}
		rows, err := Compare(context.Background(), []Case{c}, []int64{20}, func(Row) {})
		if err != nil {
			t.Fatal(err)
		}
		if all := rows[0].Results; all[EOQ] == all[Forecast] || all[EOQ] == all[Predicted] {
			t.Errorf("%s: edges do the same whatever their policy says of sizes: %+v", shape, all)
		}
		for rule, r := range rows[0].Results {
			if r.Over > 0 || r.Used <= 0.3 || r.Used > 1 || r.MinExchanges > r.Exchanges {
				t.Errorf("%s: %s: %+v", shape, rule, r)
			}
			if least := rows[0].Results[Forecast].MinExchanges; r.MinExchanges != least {
				t.Errorf("%s: %s has another demand: %v edges are admitted something, and %v", shape, rule, r.MinExchanges, least)
			}
		}
		sim, err := newSimulation(c, Rule{Name: Forecast})
		if err != nil {
			t.Fatal(err)
		}
		sim.run(sim.Shape.demand(sim))
		if again := sim.result(); again != rows[0].Results[Forecast] {
			t.Errorf("%s: %+v, and %+v when it ran before", shape, again, rows[0].Results[Forecast])
		}
		offered := 0
		for _, w := range sim.windows {
			offered += w.offered
		}
		want := c.Load * float64(c.Limit*c.Windows)
		most := 0.05 * want
		if shape == Burst {
			most = 0.5 * want // few spells are long
		}
		if math.Abs(float64(offered)-want) > most {
			t.Errorf("%s: %d requests, want about %.0f", shape, offered, want)
		}
	}
}

// TestBudgetIsUsed: many edges with as much demand as there is use the whole budget, though each credit lies
// at one of them, and they do not ask for each request.
func TestBudgetIsUsed(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		shape     Shape
		load      float64
		exchanges float64 // at most, in a window
	}{{Even, 0.8, 350}, {Even, 1, 850}, {Burst, 1, 1300}, {Even, 1.5, 650}} {
		c := Case{tt.shape, tt.load, 128, 10_000, time.Second, warmUp + 10, 5 * time.Millisecond, 1}
		r, err := Run(c, Rule{Name: Forecast})
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("%v: %.4f used with %.0f exchanges in a window", c, r.Used, r.Exchanges)
		if r.Used < enough || r.Exchanges > tt.exchanges {
			t.Errorf("%v: %.4f used with %.0f exchanges in a window, want %v with at most %.0f",
				c, r.Used, r.Exchanges, enough, tt.exchanges)
		}
	}
}

func TestWriteKeepsRegions(t *testing.T) {
	dir := t.TempDir()
	const part = kept + "\nmeasured\n"
	if err := os.WriteFile(dir+"/evaluation.md", []byte("stale\n"+part), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := new(Report).Write(dir); err != nil {
		t.Fatal(err)
	}
	if text, err := os.ReadFile(dir + "/evaluation.md"); !strings.HasPrefix(string(text), "# Evaluation") ||
		!strings.HasSuffix(string(text), part) {
		t.Errorf("the page is %q, %v", text, err)
	}
}
