// Package chart draws benchmark results as SVG.
package chart

import (
	"fmt"
	"image/color"
	"math"
	"slices"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
)

// Chart is a line chart with a logarithmic x axis that has a tick at each
// measured value.
type Chart struct {
	Title, X, Y string
	LogY        bool
	Lines       []Line
}

// Line is a named series of points.
type Line struct {
	Name   string
	Points []Point
}

// Point is one measurement.
type Point struct{ X, Y float64 }

// Add adds a point to the named line, creating the line if necessary.
func (c *Chart) Add(line string, x, y float64) {
	i := slices.IndexFunc(c.Lines, func(l Line) bool { return l.Name == line })
	if i < 0 {
		i = len(c.Lines)
		c.Lines = append(c.Lines, Line{Name: line})
	}
	c.Lines[i].Points = append(c.Lines[i].Points, Point{x, y})
}

const width, height = 16 * vg.Centimeter, 9 * vg.Centimeter

var colours = []color.Color{
	color.RGBA{R: 0x6b, G: 0x72, B: 0x80, A: 0xff},
	color.RGBA{R: 0x1d, G: 0x6f, B: 0xd8, A: 0xff},
	color.RGBA{R: 0xd9, G: 0x6b, B: 0x0c, A: 0xff},
	color.RGBA{R: 0x1a, G: 0x8f, B: 0x5a, A: 0xff},
	color.RGBA{R: 0x9b, G: 0x3f, B: 0xb5, A: 0xff},
	color.RGBA{R: 0xc6, G: 0x28, B: 0x39, A: 0xff},
}

// Save writes the chart to a file, whose name must end in .svg.
func (c *Chart) Save(file string) error {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = c.Title, c.X, c.Y
	p.Title.Padding, p.BackgroundColor = 3*vg.Millimeter, color.White
	p.X.Scale, p.X.Tick.Marker = plot.LogScale{}, counts(c.Lines)
	if c.LogY {
		p.Y.Scale, p.Y.Tick.Marker = plot.LogScale{}, doublings{}
	} else {
		p.Y.Min = 0
	}
	p.Legend.Top, p.Legend.Left, p.Legend.Padding = true, true, vg.Millimeter
	p.Add(plotter.NewGrid())
	for i, l := range c.Lines {
		xys := make(plotter.XYs, len(l.Points))
		for j, pt := range l.Points {
			xys[j].X, xys[j].Y = pt.X, pt.Y
		}
		line, points, err := plotter.NewLinePoints(xys)
		if err != nil {
			return fmt.Errorf("%s: %w", l.Name, err)
		}
		line.Color, line.Width = colours[i%len(colours)], vg.Points(1.5)
		points.Color, points.Shape, points.Radius = line.Color, draw.CircleGlyph{}, vg.Points(2)
		p.Add(line, points)
		p.Legend.Add(l.Name, line, points)
	}
	return p.Save(width, height, file)
}

// counts returns a tick for each measured x value.
func counts(lines []Line) plot.Ticker {
	var ticks plot.ConstantTicks
	seen := map[float64]bool{}
	for _, l := range lines {
		for _, pt := range l.Points {
			if !seen[pt.X] {
				seen[pt.X] = true
				ticks = append(ticks, plot.Tick{Value: pt.X, Label: fmt.Sprint(math.Round(pt.X))})
			}
		}
	}
	return ticks
}

// doublings puts a tick at each power of two.
type doublings struct{}

// Ticks implements plot.Ticker.
func (doublings) Ticks(low, high float64) (ticks []plot.Tick) {
	for value := math.Exp2(math.Ceil(math.Log2(low))); value <= high; value *= 2 {
		ticks = append(ticks, plot.Tick{Value: value, Label: fmt.Sprint(value)})
	}
	return ticks
}
