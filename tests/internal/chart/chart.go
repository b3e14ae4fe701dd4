// Package chart draws benchmark results as SVG.
package chart

import (
	"bytes"
	"cmp"
	"fmt"
	"image/color"
	"math"
	"os"
	"slices"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"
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

// The size of one chart.
const width, height = 15 * vg.Centimeter, 10 * vg.Centimeter

// colours has one colour for each line of a chart. The first line is the baseline, and is gray.
var colours = []color.Color{
	color.RGBA{R: 0x6b, G: 0x72, B: 0x80, A: 0xff},
	color.RGBA{R: 0x1d, G: 0x6f, B: 0xd8, A: 0xff},
	color.RGBA{R: 0xd9, G: 0x6b, B: 0x0c, A: 0xff},
	color.RGBA{R: 0x1a, G: 0x8f, B: 0x5a, A: 0xff},
	color.RGBA{R: 0x9b, G: 0x3f, B: 0xb5, A: 0xff},
	color.RGBA{R: 0xc6, G: 0x28, B: 0x39, A: 0xff},
}

// Save writes the charts side by side to an SVG file.
func Save(file string, charts ...*Chart) error {
	canvas := vgsvg.New(width*vg.Length(len(charts)), height)
	page := draw.New(canvas)
	page.SetColor(color.White)
	page.Fill(page.Path())
	const margin = 3 * vg.Millimeter
	tiles := draw.Tiles{Rows: 1, Cols: len(charts), PadX: 2 * margin, PadLeft: margin, PadRight: margin, PadTop: margin, PadBottom: margin}
	for i, c := range charts {
		p, err := c.plot()
		if err != nil {
			return fmt.Errorf("%s: %w", c.Title, err)
		}
		p.Draw(tiles.At(page, i, 0))
	}
	var svg bytes.Buffer
	if _, err := canvas.WriteTo(&svg); err != nil {
		return err
	}
	return os.WriteFile(file, svg.Bytes(), 0o600)
}

func (c *Chart) plot() (*plot.Plot, error) {
	if len(c.Lines) > len(colours) {
		return nil, fmt.Errorf("%d lines would share %d colours", len(c.Lines), len(colours))
	}
	p := plot.New()
	p.Title.Text = c.Title
	p.Title.Padding = 3 * vg.Millimeter
	p.X.Label.Text, p.Y.Label.Text = c.X, c.Y
	p.X.Scale = plot.LogScale{}
	p.X.Tick.Marker = counts(c.Lines)
	if c.LogY {
		p.Y.Scale = plot.LogScale{}
		p.Y.Tick.Marker = doublings{}
	} else {
		p.Y.Min = 0
	}
	grid := plotter.NewGrid()
	grid.Vertical.Color = color.Gray{Y: 0xd0}
	grid.Horizontal.Color = grid.Vertical.Color
	p.Add(grid)
	var names labels
	for i, l := range c.Lines {
		xys := make(plotter.XYs, len(l.Points))
		for j, pt := range l.Points {
			xys[j] = plotter.XY(pt)
		}
		line, points, err := plotter.NewLinePoints(xys)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", l.Name, err)
		}
		line.LineStyle = draw.LineStyle{Color: colours[i], Width: vg.Points(1.5)}
		points.GlyphStyle = draw.GlyphStyle{Color: colours[i], Shape: draw.CircleGlyph{}, Radius: vg.Points(2)}
		p.Add(line, points)

		style := p.Legend.TextStyle
		style.Color = colours[i]
		style.YAlign = draw.YTop
		names = append(names, label{text: l.Name, at: l.Points[len(l.Points)-1], style: style})
	}
	p.Add(names)
	return p, nil
}

// label names a line. It hangs below and to the right of the line's last point, where a
// rising line leaves room.
type label struct {
	text  string
	at    Point
	style draw.TextStyle
}

// labelGap is the horizontal distance between a point and its label.
const labelGap = 2 * vg.Millimeter

// labels draws the names of all lines, in place of a legend that could cover the data.
type labels []label

// Plot implements plot.Plotter. It moves a label down if it would overlap a higher label.
func (ls labels) Plot(c draw.Canvas, p *plot.Plot) {
	toX, toY := p.Transforms(&c)
	highestFirst := slices.SortedStableFunc(slices.Values(ls), func(a, b label) int { return cmp.Compare(b.at.Y, a.at.Y) })
	var drawn []vg.Rectangle
	for _, l := range highestFirst {
		corner := vg.Point{X: toX(l.at.X) + labelGap, Y: toY(l.at.Y)}
		box := l.style.Rectangle(l.text)
		for _, other := range drawn {
			sameColumn := corner.X < other.Max.X && other.Min.X < corner.X+box.Size().X
			if sameColumn {
				corner.Y = min(corner.Y, other.Min.Y)
			}
		}
		c.FillText(l.style, corner, l.text)
		drawn = append(drawn, box.Add(corner))
	}
}

// GlyphBoxes implements plot.GlyphBoxer, so that the plot leaves room for the labels.
func (ls labels) GlyphBoxes(p *plot.Plot) []plot.GlyphBox {
	boxes := make([]plot.GlyphBox, len(ls))
	for i, l := range ls {
		box := l.style.Rectangle(l.text).Add(vg.Point{X: labelGap})
		box.Max.X *= 1.35 // A viewer that lacks the font substitutes a wider one.
		boxes[i] = plot.GlyphBox{X: p.X.Norm(l.at.X), Y: p.Y.Norm(l.at.Y), Rectangle: box}
	}
	return boxes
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
