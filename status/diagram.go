package status

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/status/internal/layout"
)

// This file draws a job as a graph of its topics and steps. Links appear as arrows. No arrow points back, so a topic
// that is fed back appears twice.

// The sizes are in pixels, and fit the monospaced fonts of page.css.
const (
	nameWidth, detailWidth  = 7.3, 6.7 // of one character
	padding                 = 12
	topicHeight, stepHeight = 26, 48
	maxLabel                = 26   // characters
	maxWidth                = 1180 // fits a window of 1,280 with the page's margins and a scrollbar
)

type diagram struct {
	Width, Height int
	Nodes         []node
	Edges         []string // SVG paths
}

type node struct {
	layout.Box
	Name, Label string // Label is Name, shortened to fit
	Detail      string
	IsFedBack   bool      // it is an output that the job reads again, so another node shows it as a source
	Step        *stepView // nil for a topic
}

func newDiagram(steps []definition.Step, views []stepView) (d diagram) {
	var graph []layout.Node
	add := func(n node, height int, from ...int) int {
		n.Label = shorten(n.Name)
		if n.IsFedBack {
			n.Label = "back to " + n.Label
		}
		width := max(nameWidth*float64(utf8.RuneCountInString(n.Label)), detailWidth*float64(utf8.RuneCountInString(n.Detail)))
		if n.Step != nil {
			width = max(width, detailWidth*float64(len(n.Step.Rate)))
		}
		d.Nodes, graph = append(d.Nodes, n), append(graph, layout.Node{Width: int(width) + 2*padding, Height: height, From: from})
		return len(graph) - 1
	}
	sources, senders, writers := make(map[string]int), make(map[string]int), make(map[string][]int)
	var outputs []string
	for i, s := range steps {
		var from []int
		for _, in := range s.Inputs {
			if in.From != "" {
				from = append(from, senders[in.From])
				continue
			}
			if _, added := sources[in.Topic]; !added {
				sources[in.Topic] = add(node{Name: in.Topic}, topicHeight)
			}
			from = append(from, sources[in.Topic])
		}
		senders[s.Name] = add(node{Name: s.Name, Detail: s.Kind + " · " + views[i].State, Step: &views[i]}, stepHeight, from...)
		for _, topic := range s.Outputs {
			if writers[topic] == nil {
				outputs = append(outputs, topic)
			}
			writers[topic] = append(writers[topic], senders[s.Name])
		}
	}
	for _, topic := range outputs {
		_, isSource := sources[topic]
		add(node{Name: topic, IsFedBack: isSource}, topicHeight, writers[topic]...)
	}
	drawing := layout.Arrange(graph, maxWidth)
	d.Width, d.Height = drawing.Width, drawing.Height
	for i, box := range drawing.Boxes {
		d.Nodes[i].Box = box
	}
	for _, points := range drawing.Edges {
		d.Edges = append(d.Edges, curveThrough(points, d.Width))
	}
	return d
}

// curveThrough returns an SVG path that is horizontal at each of the points. width is that of the diagram.
func curveThrough(points []layout.Point, width int) string {
	var path strings.Builder
	fmt.Fprintf(&path, "M%d %d", points[0].X, points[0].Y)
	for i, to := range points[1:] {
		from := points[i]
		control := (from.X + to.X) / 2
		if isTurn := from.X == to.X && from.Y != to.Y; isTurn {
			reach := min(layout.TurnWidth*2/3+(to.Y-from.Y)/10, layout.TurnWidth*4/3) // the curve gets 3/4 as far as its control points
			if from.X < width/2 {
				reach = -reach
			}
			control += reach
		}
		fmt.Fprintf(&path, "C%d %d %d %d %d %d", control, from.Y, control, to.Y, to.X, to.Y)
	}
	return path.String()
}

// shorten cuts the middle out of a long name, because related names tend to differ at their ends.
func shorten(name string) string {
	runes := []rune(name)
	if len(runes) <= maxLabel {
		return name
	}
	return string(runes[:maxLabel/2]) + "…" + string(runes[len(runes)-maxLabel/2+1:])
}
