//! Streaming report output, as text or as one JSON object. Lists need not fit in memory.

use serde_json::Value;

use super::{Format, print};

/// Formats a report incrementally; the caller prints each returned string in order. Dropping it
/// closes the JSON object, so the output is valid even if the command fails midway.
pub struct Report {
    format: Format,
    position: Position,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Start,
    AfterField,
    ListStart,
    AfterItem,
}

impl Report {
    pub fn new(format: Format) -> Report {
        Report { format, position: Position::Start }
    }

    /// Starts a list, which the next call to `list` or `fields` closes.
    #[must_use]
    pub fn list(&mut self, name: &str) -> String {
        match self.format {
            Format::Table => String::new(),
            Format::Json => self.name(name, Position::ListStart) + "[",
        }
    }

    /// Formats an item of the current list.
    #[must_use]
    pub fn item(&mut self, text: String, json: impl FnOnce() -> Value) -> String {
        if self.format == Format::Table {
            return text;
        }
        let is_first =
            std::mem::replace(&mut self.position, Position::AfterItem) == Position::ListStart;
        format!("{}\n    {}", if is_first { "" } else { "," }, json())
    }

    /// Returns `text`, or in JSON mode the fields of the object `json`.
    #[must_use]
    pub fn fields(&mut self, text: String, json: &Value) -> String {
        if self.format == Format::Table {
            return text;
        }
        let fields = json.as_object().into_iter().flatten();
        fields
            .map(|(name, value)| self.name(name, Position::AfterField) + &value.to_string())
            .collect()
    }

    fn name(&mut self, name: &str, next: Position) -> String {
        let separator = if self.position == Position::Start { "{" } else { "," };
        let text = format!("{}{separator}\n  {}: ", self.list_end(), Value::from(name));
        self.position = next;
        text
    }

    fn list_end(&self) -> &'static str {
        match self.position {
            Position::Start | Position::AfterField => "",
            Position::ListStart => "]",
            Position::AfterItem => "\n  ]",
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        if self.position != Position::Start {
            print(&format!("{}\n}}\n", self.list_end()));
        }
    }
}
