//! Plain-text table formatting.

use super::terminal::escape_line;

pub struct Column {
    heading: &'static str,
    align_right: bool,
}

impl Column {
    pub fn left(heading: &'static str) -> Column {
        Column { heading, align_right: false }
    }

    /// Creates a right-aligned column, for numbers.
    pub fn right(heading: &'static str) -> Column {
        Column { heading, align_right: true }
    }
}

/// Formats headings and rows. Columns fit their contents and are separated by 2 spaces.
pub fn table<const COLUMNS: usize>(
    columns: [Column; COLUMNS],
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
) -> String {
    let headings = columns.each_ref().map(|column| column.heading.to_owned());
    let rows = rows.into_iter().map(|row| row.map(|cell| escape_line(&cell).into_owned()));
    let lines: Vec<[String; COLUMNS]> = std::iter::once(headings).chain(rows).collect();
    let widths: [usize; COLUMNS] = std::array::from_fn(|i| {
        lines.iter().map(|line| line[i].chars().count()).max().unwrap_or(0)
    });
    let mut text = String::new();
    for line in &lines {
        let mut padded = String::new();
        for (i, cell) in line.iter().enumerate() {
            // `format!` panics on a width above 65,535.
            let padding = " ".repeat(widths[i] - cell.chars().count());
            match columns[i].align_right {
                true => padded.extend([&padding, cell, "  "]),
                false => padded.extend([cell, &padding, "  "]),
            }
        }
        text.push_str(padded.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_very_wide_cells() {
        assert_eq!(table([Column::right("A")], [["x".repeat(70_000)]]).len(), 2 * 70_001);
    }

    #[test]
    fn a_cell_cannot_start_a_row() {
        let text = table([Column::right("A")], [["a\nb".to_owned()]]);
        assert_eq!(text, "       A\na\\u000ab\n");
    }

    #[test]
    fn columns_fit_contents() {
        let rows = [["a", "7"], ["longer", "123456"]].map(|row| row.map(str::to_owned));
        let text = table([Column::left("NAME"), Column::right("LAG")], rows);
        assert_eq!(text, "NAME       LAG\na            7\nlonger  123456\n");
    }
}
