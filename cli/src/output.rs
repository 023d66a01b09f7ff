//! The one place that prints.

#![expect(clippy::print_stderr, reason = "the command line talks to people")]

use std::io::{IsTerminal as _, Write as _};

use blixard_api::model::Name;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

/// A table whose columns are sized to fit their contents.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(headings: &[&str]) -> Self {
        let headings = headings.iter().map(|&it| it.to_owned());
        Self {
            rows: vec![headings.collect()],
        }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Adds the namespace of each row, if a row is in another one than `chosen` or `default`.
    pub(crate) fn add_namespaces<'a>(
        &mut self,
        chosen: Option<&Name>,
        namespaces: impl Iterator<Item = Option<&'a str>> + Clone,
    ) {
        let usual = chosen.map_or(blixard_api::namespace::DEFAULT, Name::as_str);
        if namespaces.clone().flatten().any(|it| it != usual) {
            for (row, cell) in self
                .rows
                .iter_mut()
                .zip([Some("NAMESPACE")].into_iter().chain(namespaces))
            {
                row.push(cell.unwrap_or("-").to_owned());
            }
        }
    }

    /// Prints the table, in colour if stdout is a terminal and `NO_COLOR` is not set (<https://no-color.org>).
    pub(crate) fn print(&self) {
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|it| !it.is_empty());
        let colour = match std::io::stdout().is_terminal() && !is_plain {
            true => colour,
            false => |_: &str| None,
        };
        line(&self.text(colour));
    }

    fn text(&self, colour: impl Fn(&str) -> Option<u8>) -> String {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let columns = self.rows[0].len();
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let text = |row: &Vec<String>| {
            let cells = row.iter().zip(&widths);
            let cells = cells.map(|(cell, width)| {
                let wide = format!("{cell:<width$}");
                match colour(cell) {
                    Some(colour) => format!("\x1b[{colour}m{wide}\x1b[0m"),
                    None => wide,
                }
            });
            let cells: Vec<String> = cells.collect();
            cells.join("  ").trim_end().to_owned()
        };
        let lines: Vec<String> = self.rows.iter().map(text).collect();
        lines.join("\n")
    }
}

/// The ANSI colour code for a status word: green, red or yellow.
fn colour(cell: &str) -> Option<u8> {
    match cell {
        "running" | "ready" | "chosen" => Some(32),
        "failed" | "lost" | "unreachable" => Some(31),
        "waiting" | "starting" | "stopping" | "draining" | "maintenance" => Some(33),
        _ => cell.starts_with("no: ").then_some(31),
    }
}

/// Prints a line to stdout.
pub(crate) fn line(text: &str) {
    bytes(format!("{text}\n").as_bytes());
}

/// Writes raw bytes to stdout. A closed pipe (`| head`) is not an error.
pub(crate) fn bytes(bytes: &[u8]) {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).ok();
}

/// Whether stdout still has a reader. Detects a closed pipe (`| head`) even when there is nothing to write.
pub(crate) fn has_reader() -> bool {
    let out = std::io::stdout();
    let mut looked = [PollFd::new(&out, PollFlags::empty())];
    let now = Timespec::default();
    match poll(&mut looked, Some(&now)) {
        Ok(_) => !looked[0].revents().contains(PollFlags::ERR),
        Err(_) => true,
    }
}

/// Prints JSON to stdout.
pub(crate) fn json(value: &impl Serialize) {
    line(&serde_json::to_string_pretty(value).expect("our documents are JSON"));
}

/// Prints a message for the user to stderr.
pub(crate) fn notice(text: &str) {
    eprintln!("{text}");
}

/// Asks a question on the terminal. Anything but yes means no.
pub(crate) fn confirm(question: &str) -> bool {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok()
        && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

/// In UTC: `2026-12-22 19:17:25`.
pub(crate) fn time(ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(ms.cast_signed()).unwrap_or(jiff::Timestamp::MAX);
    time.strftime("%F %T").to_string()
}

/// Such as `1d 2h` or `1m 30s`, without the smaller units.
pub(crate) fn duration(seconds: u64) -> String {
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
    ];
    let largest = parts
        .iter()
        .skip_while(|it| it.0 == 0)
        .take(2)
        .filter(|it| it.0 > 0);
    match seconds {
        0 => "0s".to_owned(),
        _ => Vec::from_iter(largest.map(|(count, unit)| format!("{count}{unit}"))).join(" "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new(&["NAME", "ON"]);
        table.row(["a-long-name".to_owned(), "b".to_owned()]);
        assert_eq!(table.text(|_| None), "NAME         ON\na-long-name  b");
    }

    #[test]
    fn colours_take_no_room() {
        let mut table = Table::new(&["PHASE", "ON"]);
        table.row(["failed".to_owned(), "b".to_owned()]);
        assert_eq!(table.text(colour), "PHASE   ON\n\x1b[31mfailed\x1b[0m  b");
    }

    #[test]
    fn times_are_dates() {
        assert_eq!(time(0), "1970-01-01 00:00:00");
        assert_eq!(time(951_827_696_000), "2000-02-29 12:34:56");
        assert_eq!(time(1_798_744_645_000), "2026-12-31 19:17:25");
    }
}
