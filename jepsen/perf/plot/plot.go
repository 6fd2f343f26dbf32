// Package plot draws the SVG charts of docs/evaluation.md.
//
// This package is not a stable API.
package plot

import (
	"fmt"
	"io"
	"math"
	"strings"
)

// A Plot is a line chart that is written as SVG.
type Plot struct {
	Title  string
	XLabel string
	YLabel string
	X      []float64 // rising; on a logarithmic axis unless the first is 0
	Lines  []Line
	Low    float64 // of the other axis
	High   float64
	Log    bool // the other axis is logarithmic
}

// A Line has one value for each X of its Plot.
type Line struct {
	Name string
	Y    []float64
}

const (
	plotWidth, plotHeight = 640, 360
	plotLeft, plotRight   = 64, 150
	plotTop, plotBottom   = 36, 48
)

// hues are told apart by most people who see colours differently, too.
var hues = []string{"#0072b2", "#d55e00", "#009e73", "#56b4e9", "#cc79a7", "#555555"}

// WriteTo implements io.WriterTo.
func (p *Plot) WriteTo(w io.Writer) (int64, error) {
	var b strings.Builder
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="12" role="img">`+"\n",
		plotWidth, plotHeight)
	fmt.Fprintf(&b, `<title>%s</title><rect width="100%%" height="100%%" fill="white"/>`+"\n", p.Title)
	fmt.Fprintf(&b, `<text x="%d" y="20" font-size="14">%s</text>`+"\n", plotLeft, p.Title)
	for _, v := range p.ticks() {
		y := p.y(v)
		fmt.Fprintf(&b, `<path d="M%d %.1fH%d" stroke="#ddd"/><text x="%d" y="%.1f" text-anchor="end">%v</text>`+"\n",
			plotLeft, y, plotWidth-plotRight, plotLeft-6, y+4, v)
	}
	for i, v := range p.X {
		fmt.Fprintf(&b, `<text x="%.1f" y="%d" text-anchor="middle">%v</text>`+"\n", p.x(i), plotHeight-plotBottom+18, v)
	}
	fmt.Fprintf(&b, `<text x="%d" y="%d" text-anchor="middle">%s</text>`+"\n", (plotLeft+plotWidth-plotRight)/2, plotHeight-10, p.XLabel)
	fmt.Fprintf(&b, `<text transform="translate(14 %d) rotate(-90)" text-anchor="middle">%s</text>`+"\n", plotHeight/2, p.YLabel)
	for n, l := range p.Lines {
		hue := hues[n%len(hues)]
		fmt.Fprintf(&b, `<path fill="none" stroke-width="2" stroke="%s" d="`, hue)
		for i, v := range l.Y {
			fmt.Fprintf(&b, "%c%.1f %.1f", "ML"[min(i, 1)], p.x(i), p.y(v))
		}
		fmt.Fprintf(&b, `"/><text x="%d" y="%d" fill="%s">%s</text>`+"\n", plotWidth-plotRight+10, plotTop+16+18*n, hue, l.Name)
	}
	b.WriteString("</svg>\n")
	n, err := io.WriteString(w, b.String())
	return int64(n), err
}

func (p *Plot) x(i int) float64 {
	part := math.Log(p.X[i]/p.X[0]) / math.Log(p.X[len(p.X)-1]/p.X[0])
	if p.X[0] == 0 {
		part = p.X[i] / p.X[len(p.X)-1]
	}
	return plotLeft + part*(plotWidth-plotLeft-plotRight)
}

func (p *Plot) y(v float64) float64 {
	v = min(max(v, p.Low), p.High)
	part := (v - p.Low) / (p.High - p.Low)
	if p.Log {
		part = math.Log(v/p.Low) / math.Log(p.High/p.Low)
	}
	return plotHeight - plotBottom - part*(plotHeight-plotTop-plotBottom)
}

// ticks returns the values with a line of their own.
func (p *Plot) ticks() (all []float64) {
	if p.Log {
		for v := p.Low; v <= p.High; v *= 10 {
			all = append(all, v)
		}
		return all
	}
	const lines = 5
	for i := range lines + 1 {
		all = append(all, math.Round(1000*(p.Low+(p.High-p.Low)*float64(i)/lines))/1000)
	}
	return all
}
