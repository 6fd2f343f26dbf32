package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// The types in this file build a Charge. They exist only until their callers use Charge directly.

type (
	Check struct {
		Policy    string
		Keys      []string
		Cost      int64
		MaxDelay  int64
		Requested policy.Requested
	}
	Debit struct {
		Policy, Key string
		Tokens      int64
		Requested   policy.Requested
	}
	Stack struct {
		Parts    []Part
		Any      bool
		MaxDelay int64
	}
	Consume      struct{ Parts []Part }
	ReservedPart struct {
		Part
		Final bool
	}
	Reserve struct {
		Parts    []ReservedPart
		TTL      clock.Millis
		MaxDelay int64
		Owner    string
		Nonce    [16]byte
	}
	SpendMode    uint8
	SpendMinimum struct {
		Parts []Part
		Mode  SpendMode
	}
)

const (
	SpendAll SpendMode = iota
	SpendEach
	SpendIncurred
)

func (c *Check) AsCharge() *Charge {
	charge := &Charge{Mode: ModeEach, Operation: policy.Check, MaxDelay: c.MaxDelay}
	for _, key := range c.Keys {
		charge.Parts = append(charge.Parts, Part{Policy: c.Policy, Key: key, Cost: c.Cost, Requested: c.Requested})
	}
	return charge
}

func (c *Debit) AsCharge() *Charge {
	return &Charge{Operation: policy.Debit, Parts: []Part{{Policy: c.Policy, Key: c.Key, Cost: c.Tokens, Requested: c.Requested}}}
}

func (c *Stack) AsCharge() *Charge {
	charge := &Charge{Parts: slices.Clone(c.Parts), MaxDelay: c.MaxDelay}
	for i := range charge.Parts {
		charge.Parts[i].Alternative = c.Any
	}
	return charge
}

func (c *Consume) AsCharge() *Charge {
	charge := &Charge{Parts: slices.Clone(c.Parts), Mode: ModeEach}
	for i := range charge.Parts {
		charge.Parts[i].Incurred = true
	}
	return charge
}

func (c *Reserve) AsStack() *Stack { return &Stack{Parts: c.AsCharge().Parts, MaxDelay: c.MaxDelay} }

func (c *Reserve) AsCharge() *Charge {
	charge := &Charge{MaxDelay: c.MaxDelay, Reservation: &ReservationTerms{TTL: c.TTL, Owner: c.Owner, Nonce: c.Nonce}}
	for _, p := range c.Parts {
		p.Estimate = !p.Final
		charge.Parts = append(charge.Parts, p.Part)
	}
	return charge
}

func (c *SpendMinimum) AsCharge() *Charge {
	charge := &Charge{Parts: slices.Clone(c.Parts), Mode: min(Mode(c.Mode), ModeEach), FromMinimum: true}
	for i := range charge.Parts {
		charge.Parts[i].Incurred = c.Mode == SpendIncurred
	}
	return charge
}

func (*Check) kind() Kind               { return KindCharge }
func (c *Check) append(b []byte) []byte { return c.AsCharge().append(b) }
func (c *Check) Validate() error        { return c.AsCharge().Validate() }

func (*Debit) kind() Kind               { return KindCharge }
func (c *Debit) append(b []byte) []byte { return c.AsCharge().append(b) }
func (c *Debit) Validate() error        { return c.AsCharge().Validate() }

func (*Stack) kind() Kind               { return KindCharge }
func (c *Stack) append(b []byte) []byte { return c.AsCharge().append(b) }
func (c *Stack) Validate() error        { return c.AsCharge().Validate() }

func (*Consume) kind() Kind               { return KindCharge }
func (c *Consume) append(b []byte) []byte { return c.AsCharge().append(b) }
func (c *Consume) Validate() error        { return c.AsCharge().Validate() }

func (*Reserve) kind() Kind               { return KindCharge }
func (c *Reserve) append(b []byte) []byte { return c.AsCharge().append(b) }
func (c *Reserve) Validate() error        { return c.AsCharge().Validate() }

func (*SpendMinimum) kind() Kind               { return KindCharge }
func (c *SpendMinimum) append(b []byte) []byte { return c.AsCharge().append(b) }
func (c *SpendMinimum) Validate() error        { return c.AsCharge().Validate() }
