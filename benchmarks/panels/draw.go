package main

import (
	"encoding/json"
	"fmt"
	"image/color"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	"github.com/kafkafence/persistence/benchmarks/internal/paint"
)

const (
	columns     = 3
	panelHeight = vg.Length(150) // the height of one panel
)

var palette = []color.Color{color.RGBA{0x1f, 0x5f, 0xd6, 0xff}, color.RGBA{0xd9, 0x8b, 0x4a, 0xff}, color.RGBA{0x6f, 0xa8, 0x73, 0xff},
	color.RGBA{0x9a, 0x8f, 0xbf, 0xff}, color.RGBA{0xc0, 0x5a, 0x5a, 0xff}, color.RGBA{0xa9, 0xb1, 0xba, 0xff}}

// panel is a panel of the Grafana dashboard.
type panel struct {
	Title       string
	FieldConfig struct{ Defaults struct{ Unit string } }
	Targets     []struct{ Expr, LegendFormat string }
}

func (p panel) title() string {
	return p.Title + map[string]string{"s": ", s", "ops": ", per second"}[p.FieldConfig.Defaults.Unit]
}

// drawAll queries Prometheus for each panel of the dashboard, and draws the panels in a grid.
func drawAll(prometheus string, from, to time.Time) ([]byte, error) {
	text, err := os.ReadFile("../metrics/grafana.json")
	if err != nil {
		return nil, err
	}
	var dashboard struct{ Panels []panel }
	if err := json.Unmarshal(text, &dashboard); err != nil {
		return nil, err
	}
	var plots []*plot.Plot
	for _, p := range dashboard.Panels {
		drawn, err := p.plot(prometheus, from, to)
		if err != nil {
			return nil, err
		}
		plots = append(plots, drawn)
	}
	rows := vg.Length((len(plots) + columns - 1) / columns)
	return paint.SVG(rows*panelHeight+60, "Three members: a rolling restart after a third of the time, one killed after two thirds", func(c draw.Canvas) {
		width := (c.Max.X - c.Min.X) / columns
		for i, p := range plots {
			left, top := vg.Length(i%columns)*width, vg.Length(i/columns)*panelHeight
			title := paint.Bold
			title.Font.Size = 9
			c.FillText(title, vg.Point{X: c.Min.X + left + 4, Y: c.Max.Y - top - 10}, dashboard.Panels[i].title())
			p.Draw(draw.Crop(c, left, left+width-10-(c.Max.X-c.Min.X), (c.Max.Y-c.Min.Y)-top-panelHeight+12, -top-14))
		}
	}), nil
}

func (p panel) plot(prometheus string, from, to time.Time) (*plot.Plot, error) {
	drawn := paint.Plot()
	drawn.X.Tick.Label.Font.Size, drawn.Y.Tick.Label.Font.Size = 8, 8
	drawn.Legend.Top, drawn.Legend.Left, drawn.Legend.TextStyle, drawn.Legend.ThumbnailWidth = true, true, paint.Small, 10
	drawn.Legend.TextStyle.Font.Size = 8
	drawn.X.Min, drawn.X.Max, drawn.Y.Min = 0, to.Sub(from).Minutes(), 0
	lines := 0
	for _, q := range p.Targets {
		found, err := queryRange(prometheus, strings.NewReplacer("$group", ".*", "$__rate_interval", "10s").Replace(q.Expr), from, to)
		if err != nil {
			return nil, err
		}
		for _, s := range found {
			name := regexp.MustCompile(`{{(\w+)}}`).ReplaceAllStringFunc(q.LegendFormat, func(label string) string { return s.Metric[strings.Trim(label, "{}")] })
			for i, segment := range s.segments(from) {
				line := &plotter.Line{XYs: segment, Color: palette[lines%len(palette)], Width: 1.2}
				drawn.Add(line)
				if i == 0 && len(found) <= len(palette) {
					drawn.Legend.Add(name, line)
				}
			}
			lines++
		}
	}
	drawn.Y.Max = max(drawn.Y.Max*1.25, 1e-3) // room for the legend
	return drawn, nil
}

// segments splits the series at its gaps. X is in minutes since from.
func (s series) segments(from time.Time) (all []plotter.XYs) {
	last := 0.0
	for _, v := range s.Values {
		at := v[0].(float64)
		y, err := strconv.ParseFloat(fmt.Sprint(v[1]), 64)
		if err != nil || y != y {
			continue
		}
		if len(all) == 0 || at-last > 5 {
			all = append(all, nil)
		}
		last = at
		all[len(all)-1] = append(all[len(all)-1], plotter.XY{X: (at - float64(from.Unix())) / 60, Y: y})
	}
	return all
}
