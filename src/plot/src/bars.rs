//! Grouped bar charts, with ratios to a reference series.

use std::fmt::Write as _;

use super::{
    Axis, Entry,
    frame::{self, BOTTOM_MARGIN, RIGHT, TOP},
    markup::{escape, pixels, shorten},
    scale::Mapping,
};

/// Height of a bar, and of the gap between groups, in pixels.
const BAR: f64 = 16.0;
const GAP: f64 = 12.0;
/// Left margin for group names.
const NAME_WIDTH: f64 = 310.0;
/// Right margin for the value and ratio labels.
const VALUE_WIDTH: f64 = 130.0;
/// Characters that fit into [`NAME_WIDTH`].
const NAME_CHARS: usize = 46;

/// A horizontal bar chart. Each group has one bar per series.
#[derive(Clone, Debug)]
pub struct Bars {
    /// Accessible description of the plot.
    pub title: String,
    pub axis: Axis,
    pub series: Vec<Entry>,
    /// Index of the baseline series. Other bars are labelled with their ratio to it.
    pub reference: Option<usize>,
    pub groups: Vec<Group>,
}

#[derive(Clone, Debug)]
pub struct Group {
    pub name: String,
    /// One value per series; `None` draws no bar.
    pub values: Vec<Option<f64>>,
}

impl Bars {
    /// Renders an HTML figure with a legend.
    pub fn figure(&self) -> String {
        frame::end(self.render_body(), &Vec::from_iter(&self.series), &[])
    }

    /// Renders a standalone SVG file without a legend.
    pub fn to_svg(&self) -> String {
        frame::end_standalone(&self.render_body())
    }

    fn render_body(&self) -> String {
        let group_height = self.series.len().max(1) as f64 * BAR + GAP;
        let (top, bottom) = (TOP, TOP + self.groups.len().max(1) as f64 * group_height + GAP);
        let values = self.groups.iter().flat_map(|group| &group.values);
        let x =
            Mapping::new(&self.axis, values.flatten().copied(), (NAME_WIDTH, RIGHT - VALUE_WIDTH));
        let mut svg = frame::begin(&self.title, bottom + BOTTOM_MARGIN);
        frame::x_axis(&mut svg, &self.axis, &x, (top, bottom));
        for (index, group) in self.groups.iter().enumerate() {
            self.draw(&mut svg, group, &x, top + GAP + index as f64 * group_height);
        }
        svg
    }

    fn draw(&self, svg: &mut String, group: &Group, x: &Mapping, top: f64) {
        let middle = top + self.series.len() as f64 * BAR / 2.0;
        let _ = write!(
            svg,
            "<text class=\"value\" x=\"{}\" y=\"{}\" text-anchor=\"end\">{}<title>{}</title>\
             </text>",
            pixels(NAME_WIDTH - 8.0),
            pixels(middle + 4.0),
            escape(&shorten(&group.name, NAME_CHARS)),
            escape(&group.name)
        );
        for (index, entry) in self.series.iter().enumerate() {
            let value = group.values.get(index).copied().flatten().filter(|v| v.is_finite());
            let Some(value) = value else { continue };
            let bar_top = top + index as f64 * BAR;
            let width = (x.at(value) - NAME_WIDTH).max(1.0);
            let text = self.axis.unit.format(value);
            let label =
                self.ratio(group, index).map_or(text.clone(), |ratio| format!("{text} ({ratio})"));
            let _ = write!(
                svg,
                "<rect x=\"{}\" y=\"{}\" width=\"{}\" height=\"{}\" style=\"fill:{}\"><title>{}: \
                 {label}</title></rect><text class=\"value\" x=\"{}\" y=\"{}\">{label}</text>",
                pixels(NAME_WIDTH),
                pixels(bar_top),
                pixels(width),
                pixels(BAR - 2.0),
                escape(entry.colour),
                escape(&entry.name),
                pixels(NAME_WIDTH + width + 6.0),
                pixels(bar_top + BAR - 4.0),
                label = escape(&label),
            );
        }
    }

    /// Formats a bar's ratio to the reference, such as "0.80×".
    fn ratio(&self, group: &Group, index: usize) -> Option<String> {
        let reference = self.reference.filter(|reference| *reference != index)?;
        let baseline = group.values.get(reference).copied().flatten().filter(|v| *v > 0.0)?;
        let ratio = group.values.get(index).copied().flatten()? / baseline;
        match ratio.is_finite() {
            true if ratio >= 100.0 => Some(format!("{ratio:.0}×")),
            true => Some(format!("{ratio:.2}×")),
            false => None,
        }
    }
}
