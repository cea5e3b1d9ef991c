//! Elements common to all plots: the SVG wrapper with its alt text, axes, grid and legend.

use std::{fmt::Write as _, ops::Range};

use super::{
    Axis, Entry, STYLE, Swatch,
    markup::{escape, pixels},
    scale::Mapping,
};

/// Plot width in SVG units. The page scales it to the available width.
pub(crate) const WIDTH: f64 = 1100.0;
/// Left margin for the y-axis labels.
pub(crate) const LEFT: f64 = 72.0;
pub(crate) const RIGHT: f64 = WIDTH - 20.0;
pub(crate) const TOP: f64 = 8.0;
/// Bottom margin for the x-axis labels.
pub(crate) const BOTTOM_MARGIN: f64 = 40.0;

const FIGURE: &str = "<figure class=\"plot\">";

/// Top and bottom of the plot area, in pixels.
pub(crate) type Height = (f64, f64);

/// Opens a figure of `height`; [`end`] closes it.
pub(crate) fn begin(title: &str, height: f64) -> String {
    FIGURE.to_owned() + &open_svg(title, WIDTH, height)
}

/// Returns the start tag of a drawing.
pub(crate) fn open_svg(title: &str, width: f64, height: f64) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {} {}\" role=\"img\" \
         aria-label=\"{}\">",
        pixels(width),
        pixels(height),
        escape(title)
    )
}

/// Closes the SVG and the figure, and adds the legend and notes below.
pub(crate) fn end(mut svg: String, entries: &[&Entry], notes: &[String]) -> String {
    svg.push_str("</svg><figcaption>");
    if !entries.is_empty() {
        svg.push_str(&legend(entries));
    }
    for note in notes {
        let _ = write!(svg, "<p class=\"remark\">{}</p>", escape(note));
    }
    svg.push_str("</figcaption></figure>\n");
    svg
}

/// Closes the SVG as a standalone file with embedded CSS.
pub(crate) fn end_standalone(svg: &str) -> String {
    let (svg, style) = (svg.trim_start_matches(FIGURE), STYLE.replace("figure.plot", "svg"));
    format!("{svg}<style>{style}svg {{ background: var(--ground); }}</style></svg>\n")
}

fn legend(entries: &[&Entry]) -> String {
    let mut html = String::from("<ul class=\"legend\">");
    for entry in entries {
        let (swatch, name) = (swatch(entry), escape(&entry.name));
        let _ = write!(html, "<li>{swatch}<span>{name}</span></li>");
    }
    html.push_str("</ul>");
    html
}

fn swatch(entry: &Entry) -> String {
    let colour = escape(entry.colour);
    let (class, paint, path) = match entry.swatch {
        Swatch::Dot => ("dots", "stroke", "M9 6h.01"),
        Swatch::Triangle => ("triangles", "fill", "M5 10h8l-4-8z"),
        Swatch::Cross => ("crosses", "stroke", "M6 3l6 6m0-6l-6 6"),
        Swatch::Line => ("curve", "stroke", "M1 6h16"),
        Swatch::Dashes => ("curve dashed", "stroke", "M1 6h16"),
        Swatch::Area => ("area", "fill", "M1 1h16v10h-16z"),
        Swatch::Band => ("band", "fill", "M1 1h16v10h-16z"),
    };
    let wide = if entry.swatch == Swatch::Dot { ";stroke-width:7" } else { "" };
    format!(
        "<svg viewBox=\"0 0 18 12\" aria-hidden=\"true\"><path class=\"{class}\" d=\"{path}\" \
         style=\"{paint}:{colour}{wide}\"/></svg>"
    )
}

/// Draws the x axis with its labels, and its grid from `top` to `bottom`.
pub(crate) fn x_axis(svg: &mut String, axis: &Axis, x: &Mapping, (top, bottom): Height) {
    for tick in x.ticks(12) {
        x_tick(svg, x.at(tick), &axis.unit.format(tick), (top, bottom));
    }
    let _ = write!(
        svg,
        "<path class=\"axis\" d=\"M{} {y}H{}\"/><text x=\"{}\" y=\"{}\" \
         text-anchor=\"middle\">{}</text>",
        pixels(x.start),
        pixels(x.end),
        pixels((x.start + x.end) / 2.0),
        pixels(bottom + 33.0),
        escape(&axis.label),
        y = pixels(bottom),
    );
}

/// Draws the y axis with its labels and grid.
pub(crate) fn y_axis(svg: &mut String, axis: &Axis, y: &Mapping, (top, bottom): Height) {
    let tick_count = ((bottom - top) / 40.0).clamp(2.0, 10.0) as usize;
    for tick in y.ticks(tick_count) {
        y_tick(svg, y.at(tick), &axis.unit.format(tick), LEFT..RIGHT);
    }
    let middle = pixels((top + bottom) / 2.0);
    let _ = write!(
        svg,
        "<path class=\"axis\" d=\"M{} {}V{}\"/><text transform=\"translate(11 {middle}) \
         rotate(-90)\" text-anchor=\"middle\">{}</text>",
        pixels(LEFT),
        pixels(top),
        pixels(bottom),
        escape(&axis.label)
    );
}

/// Draws a vertical grid line with its label below.
pub(crate) fn x_tick(svg: &mut String, at: f64, label: &str, (top, bottom): Height) {
    let at = pixels(at);
    let _ = write!(
        svg,
        "<path class=\"grid\" d=\"M{at} {}V{}\"/><text x=\"{at}\" y=\"{}\" \
         text-anchor=\"middle\">{}</text>",
        pixels(top),
        pixels(bottom),
        pixels(bottom + 16.0),
        escape(label)
    );
}

/// Draws a horizontal grid line with its label on the left.
pub(crate) fn y_tick(svg: &mut String, at: f64, label: &str, across: Range<f64>) {
    let _ = write!(
        svg,
        "<path class=\"grid\" d=\"M{} {at}H{}\"/><text x=\"{}\" y=\"{}\" \
         text-anchor=\"end\">{}</text>",
        pixels(across.start),
        pixels(across.end),
        pixels(across.start - 6.0),
        pixels(at + 4.0),
        escape(label),
        at = pixels(at),
    );
}
