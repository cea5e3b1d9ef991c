//! Plot background for a test run: bands for faults, vertical rules for events.

use std::fmt::Write as _;

use super::{
    Colour, Entry,
    markup::{escape, pixels},
    scale::Mapping,
};

/// Number of band lanes in a plot's height, as in Jepsen. Lanes keep concurrent faults
/// distinguishable.
pub const LANES: usize = 12;
/// Minimum band width in pixels, so that short faults stay visible.
const MIN_WIDTH: f64 = 2.5;

/// The background shared by all plots of a run.
#[derive(Clone, Debug, Default)]
pub struct Backdrop {
    pub bands: Vec<Band>,
    pub rules: Vec<Rule>,
    pub legend: Vec<Entry>,
}

/// A highlighted interval of the x axis.
#[derive(Clone, Debug)]
pub struct Band {
    /// Lane index from the top, modulo [`LANES`].
    pub lane: usize,
    pub from: f64,
    pub to: f64,
    pub colour: Colour,
    /// Tooltip text.
    pub title: String,
}

/// A vertical line that marks an event.
#[derive(Clone, Debug)]
pub struct Rule {
    pub at: f64,
    pub colour: Colour,
    pub title: String,
}

impl Backdrop {
    /// Returns a copy without the legend, for a plot below one that already shows it.
    pub fn without_legend(&self) -> Backdrop {
        Backdrop { legend: Vec::new(), ..self.clone() }
    }

    /// Draws the bands and rules between `top` and `bottom`.
    pub(crate) fn draw(&self, svg: &mut String, x: &Mapping, (top, bottom): (f64, f64)) {
        let finite = |band: &&Band| band.from.is_finite() && band.to.is_finite();
        for band in self.bands.iter().filter(finite) {
            draw_tint(svg, band, x, (top, bottom));
        }
        for band in self.bands.iter().filter(finite) {
            draw_lane(svg, band, x, (top, bottom));
        }
        self.draw_rules(svg, x, (top, bottom));
    }

    /// Draws only band edges and rules, for plots whose colours must not be tinted.
    pub(crate) fn draw_lines(&self, svg: &mut String, x: &Mapping, (top, bottom): (f64, f64)) {
        for band in self.bands.iter().filter(|band| band.from.is_finite() && band.to.is_finite()) {
            let (left, width) = extent(band, x);
            draw_edges(svg, band, (left, left + width), (top, bottom));
        }
        self.draw_rules(svg, x, (top, bottom));
    }

    fn draw_rules(&self, svg: &mut String, x: &Mapping, (top, bottom): (f64, f64)) {
        for rule in self.rules.iter().filter(|rule| rule.at.is_finite()) {
            let at = pixels(x.at(rule.at));
            let (top, bottom) = (pixels(top), pixels(bottom));
            let (colour, title) = (escape(rule.colour), escape(&rule.title));
            let _ = write!(
                svg,
                "<path class=\"edge\" d=\"M{at} {top}V{bottom}\" style=\"stroke:{colour}\">\
                 <title>{title}</title></path>"
            );
        }
    }
}

/// Draws a faint full-height band with a line at each edge.
fn draw_tint(svg: &mut String, band: &Band, x: &Mapping, (top, bottom): (f64, f64)) {
    let (left, width) = extent(band, x);
    let _ = write!(
        svg,
        "<rect class=\"tint\" x=\"{}\" y=\"{}\" width=\"{}\" height=\"{}\" style=\"fill:{}\"/>",
        pixels(left),
        pixels(top),
        pixels(width),
        pixels(bottom - top),
        escape(band.colour)
    );
    draw_edges(svg, band, (left, left + width), (top, bottom));
}

fn draw_edges(svg: &mut String, band: &Band, (from, to): (f64, f64), (top, bottom): (f64, f64)) {
    let (from, to, top, bottom) = (pixels(from), pixels(to), pixels(top), pixels(bottom));
    let colour = escape(band.colour);
    let _ = write!(
        svg,
        "<path class=\"edge\" d=\"M{from} {top}V{bottom}M{to} {top}V{bottom}\" \
         style=\"stroke:{colour}\"/>"
    );
}

fn draw_lane(svg: &mut String, band: &Band, x: &Mapping, (top, bottom): (f64, f64)) {
    let (left, width) = extent(band, x);
    let height = (bottom - top) / LANES as f64;
    let lane = top + height * (band.lane % LANES) as f64;
    let _ = write!(
        svg,
        "<rect class=\"band\" x=\"{}\" y=\"{}\" width=\"{}\" height=\"{}\" \
         style=\"fill:{}\"><title>{}</title></rect>",
        pixels(left),
        pixels(lane),
        pixels(width),
        pixels(height),
        escape(band.colour),
        escape(&band.title)
    );
}

fn extent(band: &Band, x: &Mapping) -> (f64, f64) {
    let (left, right) = (x.at(band.from), x.at(band.to));
    (left, (right - left).max(MIN_WIDTH))
}
