//! A report that is printed while it is made: as text, or as one JSON object. Its lists need not
//! fit into memory.

use serde_json::Value;

use super::{Format, print};

/// Its methods return what the caller is to print, in order. Dropping it ends the JSON object, so
/// the output is valid even if the command fails halfway.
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

    /// Begins a list, which the next list or fields end.
    #[must_use]
    pub fn list(&mut self, name: &str) -> String {
        match self.format {
            Format::Table => String::new(),
            Format::Json => self.name(name, Position::ListStart) + "[",
        }
    }

    /// An item of the current list.
    #[must_use]
    pub fn item(&mut self, text: String, json: impl FnOnce() -> Value) -> String {
        if self.format == Format::Table {
            return text;
        }
        let is_first =
            std::mem::replace(&mut self.position, Position::AfterItem) == Position::ListStart;
        format!("{}\n    {}", if is_first { "" } else { "," }, json())
    }

    /// A text, or the fields of a JSON object.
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
