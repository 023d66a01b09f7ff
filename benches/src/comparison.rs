//! Figures of GlideFS and a control from the same round, as a table and a chart.

use std::fmt;

use anyhow::Result;
use glidefs_benches::fio;
use serde::Serialize;

use crate::marks::{Mark, Wanted};

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Comparison {
    pub(crate) load: String,
    pub(crate) unit: &'static str,
    pub(crate) glidefs: f64,
    pub(crate) control: f64,
    pub(crate) control_name: &'static str,
    pub(crate) wanted: Option<Wanted>,
}

impl Comparison {
    /// The only unit for which less is better.
    pub(crate) const P99: &str = "p99 µs";
    pub(crate) const HEAD: &str =
        "| load | unit | GlideFS | control | ratio |\n|---|---|---:|---:|---:|";

    fn ratio(&self) -> f64 {
        self.glidefs / self.control
    }

    fn speedup(&self) -> f64 {
        if self.unit == Self::P99 {
            self.ratio().recip()
        } else {
            self.ratio()
        }
    }

    pub(crate) fn mark(&self) -> Option<Mark> {
        let measure = format!("{}: {} to {}", self.load, self.unit, self.control_name);
        Some(Mark::new(measure, self.wanted?, self.ratio()))
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            load,
            unit,
            glidefs,
            control,
            control_name,
            ..
        } = self;
        write!(
            f,
            "| {load} | {unit} | {glidefs:.0} | {control_name}: {control:.0} | {:.2} |",
            self.ratio()
        )
    }
}

/// Repeats `round`, and keeps for each load the result with the median ratio.
pub(crate) fn medians(
    runs: usize,
    round: impl FnMut() -> Result<Vec<Comparison>>,
) -> Result<Vec<Comparison>> {
    let rounds: Vec<_> = std::iter::repeat_with(round)
        .take(runs)
        .collect::<Result<_>>()?;
    let median = |load: usize| {
        fio::median_by(
            rounds.iter().map(|it| it[load].clone()).collect(),
            Comparison::ratio,
        )
    };
    Ok((0..rounds.first().map_or(0, Vec::len))
        .map(median)
        .collect())
}

/// An SVG bar chart of speed relative to the control.
pub(crate) fn chart(rows: &[Comparison]) -> String {
    const LEFT: f64 = 480.0;
    let scale = 320.0 / rows.iter().map(Comparison::speedup).fold(1.0, f64::max);
    let top = |row: usize| 40 + 24 * row;
    let (height, parity) = (top(rows.len()) + 8, LEFT + scale);
    let mut lines = vec![format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 {height}" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
<text x="430" y="22" text-anchor="middle" font-weight="bold">Speed of GlideFS relative to the control (dashed line); longer is better</text>"#
    )];
    lines.extend(rows.iter().enumerate().map(|(row, it)| {
        let Comparison { load, unit, control_name, .. } = it;
        let (y, speedup, width) = (top(row), it.speedup(), it.speedup() * scale);
        format!(
            r#"<g transform="translate({LEFT} {y})"><text x="-8" y="13" text-anchor="end">{load} ({unit}, {control_name})</text>
<rect width="{width:.0}" height="17" fill="steelblue"/><text x="335" y="13">{speedup:.2}</text></g>"#
        )
    }));
    lines.push(format!(
        r#"<path d="M{parity:.0} 34V{height}" stroke="black" stroke-dasharray="4"/>"#
    ));
    lines.join("\n") + "\n</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_ratio_is_kept_and_a_higher_latency_draws_a_shorter_bar() {
        let mut rounds = [(10.0, 1.0), (40.0, 10.0), (20.0, 20.0)].into_iter();
        let round = || {
            let (glidefs, control) = rounds.next().expect("three rounds");
            Ok(vec![Comparison {
                load: String::new(),
                unit: Comparison::P99,
                glidefs,
                control,
                control_name: "",
                wanted: None,
            }])
        };
        let rows = medians(3, round).expect("no round fails");
        assert!(rows[0].to_string().ends_with("| 4.00 |"));
        assert!(chart(&rows).contains(r#"<rect width="80""#));
    }
}
