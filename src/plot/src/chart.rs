//! Scatter and line charts.

use std::fmt::Write as _;

use super::{
    Axis, Backdrop, Colour, Entry, Scale, Swatch, Unit, downsample,
    frame::{self, BOTTOM_MARGIN, LEFT, RIGHT, TOP},
    markup::{escape, grouped, pixels},
    scale::Mapping,
};

/// A scatter or line chart, drawn over a [`Backdrop`].
#[derive(Clone, Debug)]
pub struct Chart {
    /// Accessible description of the plot.
    pub title: String,
    /// Height of the plot area in pixels, excluding labels and legend.
    pub height: f64,
    pub x: Axis,
    pub y: Axis,
    pub backdrop: Backdrop,
    /// Drawn in order, so later series are on top.
    pub series: Vec<Series>,
}

#[derive(Clone, Debug)]
pub struct Series {
    pub name: String,
    pub colour: Colour,
    pub marks: Marks,
    /// For lines, sorted by x. A non-finite y breaks the line.
    pub points: Vec<Point>,
}

/// The marker style of a series. Shapes differ so that plots do not rely on colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marks {
    Dots,
    Triangles,
    Crosses,
    Line,
    Dashes,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Point {
    pub x: f64,
    pub y: f64,
    /// Tooltip text. Adds much markup, so set it only on notable points.
    pub title: Option<String>,
}

impl Point {
    pub fn new(x: f64, y: f64) -> Point {
        Point { x, y, title: None }
    }
}

impl Chart {
    /// Renders an HTML figure with a legend.
    pub fn figure(&self) -> String {
        let (top, bottom) = (TOP, TOP + self.height.clamp(40.0, 4000.0));
        let all = || self.series.iter().flat_map(|series| &series.points);
        let x = Mapping::new(&self.x, all().map(|point| point.x), (LEFT, RIGHT));
        let y = Mapping::new(&self.y, all().map(|point| point.y), (bottom, top));
        let mut svg = frame::begin(&self.title, bottom + BOTTOM_MARGIN);
        frame::y_axis(&mut svg, &self.y, &y, (top, bottom));
        frame::x_axis(&mut svg, &self.x, &x, (top, bottom));
        self.backdrop.draw(&mut svg, &x, (top, bottom));
        let (mut drawn, mut total) = (0, 0);
        for series in &self.series {
            let counts = series.draw(&mut svg, &x, &y);
            drawn += counts.0;
            total += counts.1;
        }
        if all().next().is_none() {
            let (x, y) = (pixels((LEFT + RIGHT) / 2.0), pixels((top + bottom) / 2.0));
            let _ = write!(svg, "<text x=\"{x}\" y=\"{y}\" text-anchor=\"middle\">none</text>");
        }
        let entries: Vec<_> = self.series.iter().map(Series::entry).collect();
        let entries: Vec<_> = entries.iter().chain(&self.backdrop.legend).collect();
        let note = (drawn < total).then(|| {
            let (drawn, total) = (grouped(drawn), grouped(total));
            format!("{drawn} of {total} points are drawn; overlapping points are merged.")
        });
        frame::end(svg, &entries, note.as_slice())
    }
}

/// A small line chart, for a dashboard that has its own captions and legend.
#[derive(Clone, Debug)]
pub struct Panel {
    /// Accessible description of the plot.
    pub title: String,
    pub x_range: (f64, f64),
    /// The positions and texts of the labels of the x axis.
    pub x_labels: Vec<(f64, String)>,
    pub backdrop: Backdrop,
    pub series: Vec<Series>,
}

impl Panel {
    const WIDTH: f64 = 400.0;
    const HEIGHT: f64 = 140.0;
    /// The edges of the plot area. The margins hold the labels.
    const LEFT: f64 = 36.0;
    const RIGHT: f64 = 384.0;
    const BOTTOM: f64 = 120.0;

    /// Renders an `<svg>` element. The page styles its classes `grid`, `curve` and `edge`.
    pub fn svg(&self) -> String {
        let fitted = Axis::fitted("", Scale::Linear, Unit::Count);
        let fixed = Axis { range: Some(self.x_range), ..fitted.clone() };
        let x = Mapping::new(&fixed, std::iter::empty(), (Self::LEFT, Self::RIGHT));
        let values = self.series.iter().flat_map(|series| &series.points).map(|point| point.y);
        let y = Mapping::new(&fitted, values, (Self::BOTTOM, TOP));
        let mut svg = frame::open_svg(&self.title, Self::WIDTH, Self::HEIGHT);
        for tick in y.ticks(3) {
            frame::y_tick(&mut svg, y.at(tick), &fitted.unit.format(tick), Self::LEFT..Self::RIGHT);
        }
        for (at, label) in &self.x_labels {
            frame::x_tick(&mut svg, x.at(*at), label, (TOP, Self::BOTTOM));
        }
        self.backdrop.draw(&mut svg, &x, (TOP, Self::BOTTOM));
        for series in &self.series {
            series.draw(&mut svg, &x, &y);
        }
        svg + "</svg>"
    }
}

impl Series {
    /// Draws the series. Returns the number of points drawn and the total.
    fn draw(&self, svg: &mut String, x: &Mapping, y: &Mapping) -> (u64, u64) {
        let finite = |point: &&Point| point.x.is_finite() && point.y.is_finite();
        let to_pixels = |point: &Point| (x.at(point.x), y.at(point.y));
        let counts = match self.marks {
            Marks::Dots | Marks::Triangles | Marks::Crosses => {
                let all: Vec<_> = self.points.iter().filter(finite).map(to_pixels).collect();
                let kept = downsample::dots(&all);
                draw_path(svg, self, kept.iter().map(|pos| self.marks.path(*pos)));
                (kept.len() as u64, all.len() as u64)
            }
            Marks::Line | Marks::Dashes => {
                let runs = self.points.split(|point| !finite(&point));
                let runs = runs.map(|run| run.iter().map(to_pixels).collect::<Vec<_>>());
                draw_path(svg, self, runs.map(|run| polyline(&downsample::line(&run))));
                // Downsampling does not change a line's appearance, so it is not reported.
                (0, 0)
            }
        };
        for point in self.points.iter().filter(finite) {
            if let Some(title) = &point.title {
                let (x, y) = (pixels(x.at(point.x)), pixels(y.at(point.y)));
                let title = escape(title);
                let _ = write!(
                    svg,
                    "<circle class=\"hit\" cx=\"{x}\" cy=\"{y}\" r=\"5\"><title>{title}</title>\
                     </circle>"
                );
            }
        }
        counts
    }

    fn entry(&self) -> Entry {
        let swatch = match self.marks {
            Marks::Dots => Swatch::Dot,
            Marks::Triangles => Swatch::Triangle,
            Marks::Crosses => Swatch::Cross,
            Marks::Line => Swatch::Line,
            Marks::Dashes => Swatch::Dashes,
        };
        Entry { name: self.name.clone(), colour: self.colour, swatch }
    }
}

impl Marks {
    fn class(self) -> &'static str {
        match self {
            Marks::Dots => "dots",
            Marks::Triangles => "triangles",
            Marks::Crosses => "crosses",
            Marks::Line => "curve",
            Marks::Dashes => "curve dashed",
        }
    }

    /// Returns the SVG path data for one marker.
    fn path(self, (x, y): (f64, f64)) -> String {
        match self {
            Marks::Dots => format!("M{} {}h.01", pixels(x), pixels(y)),
            Marks::Triangles => format!("M{} {}h6l-3-6z", pixels(x - 3.0), pixels(y + 3.0)),
            Marks::Crosses => {
                format!("M{} {}l5 5m0-5l-5 5", pixels(x - 2.5), pixels(y - 2.5))
            }
            Marks::Line | Marks::Dashes => polyline(&[(x, y)]),
        }
    }
}

fn draw_path(svg: &mut String, series: &Series, parts: impl Iterator<Item = String>) {
    let path: String = parts.collect();
    if path.is_empty() {
        return;
    }
    let paint = if series.marks == Marks::Triangles { "fill" } else { "stroke" };
    let (class, colour) = (series.marks.class(), escape(series.colour));
    let title = escape(&series.name);
    let _ = write!(
        svg,
        "<path class=\"{class}\" d=\"{path}\" style=\"{paint}:{colour}\"><title>{title}</title>\
         </path>"
    );
}

fn polyline(points: &[(f64, f64)]) -> String {
    let mut path = String::new();
    for (i, (x, y)) in points.iter().enumerate() {
        let command = if i == 0 { 'M' } else { 'L' };
        let _ = write!(path, "{command}{} {}", pixels(*x), pixels(*y));
    }
    if points.len() == 1 {
        path.push_str("h.01");
    }
    path
}
