//! HTML reports with inline SVG plots, for test runs and benchmarks: time series, fault bands,
//! state timelines and bar charts with ratios.
//!
//! Each plot renders as a `<figure>` with a legend. The page must include [`STYLE`] once, which
//! defines the light and dark colours; there are no external resources. Output is well-formed XML.
//! Rendering never fails: non-finite values are skipped.

mod backdrop;
mod bars;
mod chart;
mod downsample;
mod frame;
pub mod markup;
mod page;
mod scale;
mod strips;

pub use backdrop::{Backdrop, Band, LANES, Rule};
pub use bars::{Bars, Group};
pub use chart::{Chart, Marks, Panel, Point, Series};
pub use page::{Column, page, table};
pub use scale::{Axis, Scale, Unit};
pub use strips::{Row, Segment, Strips};

/// A CSS colour: "#81BFFC", or a variable from [`STYLE`].
pub type Colour = &'static str;

/// Default series colours, safe for colour-blind readers.
pub const PALETTE: [Colour; 8] = [
    "var(--series-1)",
    "var(--series-2)",
    "var(--series-3)",
    "var(--series-4)",
    "var(--series-5)",
    "var(--series-6)",
    "var(--series-7)",
    "var(--series-8)",
];

/// CSS for all plots. Page styles may use its variables.
pub const STYLE: &str = include_str!("style.css");

/// A legend entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    pub colour: Colour,
    pub swatch: Swatch,
}

/// The symbol shown in a legend entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swatch {
    Dot,
    Triangle,
    Cross,
    Line,
    Dashes,
    /// An opaque area.
    Area,
    /// A translucent band.
    Band,
}

impl Axis {
    /// Returns an axis of elapsed seconds, from 0 to `end`.
    pub fn time(end: f64) -> Axis {
        Axis { range: Some((0.0, end)), ..Axis::fitted("time (s)", Scale::Linear, Unit::Time) }
    }

    /// Returns an axis whose range is fitted to the data.
    pub fn fitted(label: &str, scale: Scale, unit: Unit) -> Axis {
        Axis { label: label.to_owned(), scale, unit, range: None }
    }
}

#[cfg(test)]
mod tests;
