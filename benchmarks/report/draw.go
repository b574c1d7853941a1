package main

import (
	"fmt"
	"image/color"
	"math"
	"path"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	"github.com/kafkafence/persistence/benchmarks/internal/paint"
)

const (
	barHeight   = vg.Length(19)
	frameHeight = vg.Length(98) // the title, the ticks and the axis label
)

var (
	aheadColor  = color.RGBA{0x6b, 0x9b, 0xea, 0xff}
	behindColor = color.RGBA{0xe5, 0x9a, 0x5a, 0xff}
)

// Chart draws the ratios of the named groups, and returns the Markdown image. Without results it returns nothing.
func (r *report) Chart(name, title string, groupNames ...string) string {
	var b bars
	for _, group := range groupNames {
		for _, row := range groups[group] {
			if c, ok := r.comparison(row); ok && c.Min > 0 {
				b = append(b, bar{name: strings.ReplaceAll(r.title(row), " round trip", ""), ratio: c.Ratio, min: c.Min, max: c.Max,
					label: number(c.Ratio) + " × " + peerName(c.Peer)})
			}
		}
	}
	if len(b) == 0 {
		return ""
	}
	r.files[path.Join(chartsPath, name+".svg")] = b.svg(title)
	return fmt.Sprintf("![%s](%s/%s.svg)\n", title, path.Base(chartsPath), name)
}

// logTicks are 1, 2, 5, 10 and so on, with more on a short axis and fewer on a long one.
type logTicks struct{}

func (logTicks) Ticks(least, most float64) (ticks []plot.Tick) {
	digits := []float64{1, 2, 5}
	switch {
	case most < 10*least:
		digits = []float64{1, 1.5, 2, 3, 5, 7}
	case most > 1000*least:
		digits = []float64{1}
	}
	for power := 0.001; power <= most; power *= 10 {
		for _, digit := range digits {
			if at := digit * power; at >= least && at <= most {
				ticks = append(ticks, plot.Tick{Value: at, Label: number(at)})
			}
		}
	}
	return ticks
}

// bars are horizontal bars that start at 1 on a logarithmic axis.
type bars []bar

type bar struct {
	name, label     string // left and right of the bar
	ratio, min, max float64
}

// Plot implements plot.Plotter.
func (b bars) Plot(c draw.Canvas, p *plot.Plot) {
	x, y := p.Transforms(&c)
	line := draw.LineStyle{Color: paint.Ink, Width: 1}
	for i, one := range b {
		middle, half := y(float64(i)), 0.34*barHeight
		write := func(x vg.Length, text string) {
			c.FillText(paint.Small, vg.Point{X: x, Y: middle - paint.Small.FontExtents().Ascent/2 + 1}, text)
		}
		fill := aheadColor
		if one.ratio < 1 {
			fill = behindColor
		}
		from, to := x(1), x(one.ratio)
		write(paint.Margin, one.name)
		c.FillPolygon(fill, []vg.Point{{X: from, Y: middle - half}, {X: to, Y: middle - half}, {X: to, Y: middle + half}, {X: from, Y: middle + half}})
		c.StrokeLine2(line, x(one.min), middle, x(one.max), middle)
		for _, end := range []float64{one.min, one.max} {
			c.StrokeLine2(line, x(end), middle-half/2, x(end), middle+half/2)
		}
		write(x(max(1, one.ratio, one.max))+6, one.label)
	}
}

func (b bars) svg(title string) []byte {
	least, most := 0.9, 1.1
	var namesWidth, labelsWidth vg.Length
	for _, one := range b {
		least, most = min(least, one.ratio, one.min), max(most, one.ratio, one.max)
		namesWidth, labelsWidth = max(namesWidth, paint.Small.Width(one.name)+12), max(labelsWidth, paint.Small.Width(one.label)+12)
	}
	p := paint.Plot()
	p.X.Scale, p.X.Tick.Marker = plot.LogScale{}, logTicks{}
	width := paint.Width - 2*paint.Margin - namesWidth
	p.X.Min = least / 1.1
	p.X.Max = p.X.Min * math.Pow(most/p.X.Min, float64(width/(width-labelsWidth))) // leaves room for the labels
	p.HideY()
	p.Y.Min, p.Y.Max, p.Y.Scale = -0.7, float64(len(b))-0.3, plot.InvertedScale{Normalizer: plot.LinearScale{}}
	p.Add(&plotter.Line{XYs: plotter.XYs{{X: 1, Y: p.Y.Min}, {X: 1, Y: p.Y.Max}}, LineStyle: draw.LineStyle{Color: paint.Ink, Width: 1}}, b)
	return paint.SVG(vg.Length(len(b))*barHeight+frameHeight, title, func(c draw.Canvas) {
		p.Draw(draw.Crop(c, namesWidth, 0, 20, 0))
		// The plot's own label would be off center on a logarithmic axis.
		label := paint.Small
		label.XAlign = draw.XRight
		c.FillText(label, vg.Point{X: c.Max.X, Y: c.Min.Y}, "Above 1, this library is better. Thin lines show the range of the rounds.")
	})
}
