//! Command output: tables, JSON, and progress bars, which appear only on a terminal.

use crate::Result;
use crate::error::{About, CliError};
use dfs_telemetry::logging::escape_json;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;
use std::io::{IsTerminal, Write};

/// The output mode of this run.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// JSON instead of tables.
    pub json: bool,
    /// No progress bars and no summaries.
    pub quiet: bool,
}

impl Output {
    /// Writes text to standard output as it is.
    pub fn text(self, text: &str) -> Result {
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).about("standard output")
    }

    /// Writes one JSON value and a newline.
    pub fn value(self, value: &impl Serialize) -> Result {
        let text = format!("{:#}", with_sorted_keys(value)?);
        self.text(&text.lines().map(|line| escape_json(line) + "\n").collect::<String>())
    }

    /// Writes some elements of a long JSON array, at least one.
    pub fn array_part(self, values: &[impl Serialize], is_first: bool, is_last: bool) -> Result {
        let text = format!("{:#}", with_sorted_keys(&values)?);
        let elements: Vec<String> =
            text.lines().filter(|line| !matches!(*line, "[" | "]")).map(escape_json).collect();
        let before = if is_first { "[\n" } else { "" };
        let after = if is_last { "\n]" } else { "," };
        self.text(&format!("{before}{}{after}\n", elements.join("\n")))
    }

    /// What was done: JSON, or a line of text that a terminal gets unless `--quiet`.
    pub fn summary(self, value: &impl Serialize, line: &str) -> Result {
        if self.json {
            self.value(value)
        } else if self.quiet || !std::io::stderr().is_terminal() {
            Ok(())
        } else {
            eprintln!("{line}");
            Ok(())
        }
    }

    fn shows_progress(self) -> bool {
        !self.json && !self.quiet && std::io::stderr().is_terminal()
    }

    /// A spinner with a message, on standard error if that is a terminal. It disappears when it is dropped.
    pub fn activity(self, message: &'static str) -> ProgressBar {
        if !self.shows_progress() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{spinner} {elapsed:>4} {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_spinner());
        let spinner = ProgressBar::new_spinner().with_style(style);
        spinner.set_message(message);
        spinner.enable_steady_tick(std::time::Duration::from_millis(100));
        spinner
    }

    /// A bar over `total` bytes (`None`: unknown) on standard error if that is a terminal.
    pub fn progress(self, total: Option<u64>) -> ProgressBar {
        if !self.shows_progress() {
            return ProgressBar::hidden();
        }

        let (bar, template) = match total {
            Some(total) => (
                ProgressBar::new(total),
                "{msg:24!} {bar:30} {bytes:>10}/{total_bytes:10} {bytes_per_sec:>12} {eta:>4}",
            ),
            None => (ProgressBar::new_spinner(), "{msg:24!} {spinner} {bytes:>10} {bytes_per_sec:>12}"),
        };

        match ProgressStyle::with_template(template) {
            Ok(style) => bar.with_style(style),
            Err(_) => bar,
        }
    }
}

/// One line of a JSON stream.
pub fn json_line(value: &impl Serialize) -> Result<String> {
    Ok(escape_json(&with_sorted_keys(value)?.to_string()) + "\n")
}

/// Keys are printed in alphabetical order, whatever the order of a struct's fields.
fn with_sorted_keys(value: &impl Serialize) -> Result<Value> {
    serde_json::to_value(value).map_err(|error| CliError::failed("encoding JSON", error))
}

/// Rows under their headings, columns aligned. Headings that begin with `>` are aligned to the right.
pub fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let titles: Vec<&str> = headings.iter().map(|heading| heading.trim_start_matches('>')).collect();
    let mut widths: Vec<usize> = titles.iter().map(|title| title.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let mut text = String::new();
    let mut line = |cells: &[&str]| {
        let mut shown = String::new();
        for (column, cell) in cells.iter().enumerate() {
            let space = " ".repeat(widths[column].saturating_sub(cell.chars().count()));
            if column > 0 {
                shown.push_str("  ");
            }
            if headings[column].starts_with('>') {
                shown.push_str(&space);
                shown.push_str(cell);
            } else {
                shown.push_str(cell);
                shown.push_str(&space);
            }
        }

        text.push_str(shown.trim_end());
        text.push('\n');
    };

    if titles.iter().any(|title| !title.is_empty()) {
        line(&titles);
    }
    for row in rows {
        line(&row.iter().map(String::as_str).collect::<Vec<_>>());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = vec![vec!["a".to_owned(), "10".to_owned()], vec!["long".to_owned(), "5".to_owned()]];
        assert_eq!(table(&["NAME", ">SIZE"], &rows), "NAME  SIZE\na       10\nlong     5\n");
        assert_eq!(table(&["", ">"], &rows), "a     10\nlong   5\n");
    }

    #[test]
    fn json_keys_are_sorted() {
        let copied = crate::json::Copied { files: 1, bytes: 2, ok: true };
        assert_eq!(json_line(&copied).unwrap(), "{\"bytes\":2,\"files\":1,\"ok\":true}\n");
    }
}
