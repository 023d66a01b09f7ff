//! What the product wants of itself, beside what was found.

use std::fmt;

use serde::Serialize;

/// One figure and its bound.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Mark {
    measure: String,
    wanted: Wanted,
    found: f64,
    /// The same figure with a server that does nothing: what clients and machine allow.
    null: Option<f64>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Wanted {
    AtLeast(f64),
    AtMost(f64),
}

impl Mark {
    pub(crate) const HEAD: &str =
        "| mark | wanted | found | | with a server that does nothing |\n|---|---:|---:|---|---:|";

    pub(crate) fn new(measure: impl Into<String>, wanted: Wanted, found: f64) -> Self {
        Self {
            measure: measure.into(),
            wanted,
            found,
            null: None,
        }
    }

    pub(crate) fn found(&self) -> f64 {
        self.found
    }

    pub(crate) fn beside_null(self, null: f64) -> Self {
        Self {
            null: Some(null),
            ..self
        }
    }
}

impl fmt::Display for Mark {
    /// A row of the table.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { measure, found, .. } = self;
        let (sign, bound, is_within) = match self.wanted {
            Wanted::AtLeast(bound) => ('≥', bound, *found >= bound),
            Wanted::AtMost(bound) => ('≤', bound, *found <= bound),
        };
        // A control that gave nothing makes no winner.
        let verdict = if is_within && found.is_finite() {
            "reached"
        } else {
            "**missed**"
        };
        let null = self.null.map_or_else(String::new, |it| format!("{it:.2}"));
        write!(
            f,
            "| {measure} | {sign} {bound} | {found:.2} | {verdict} | {null} |"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::Wanted::{AtLeast, AtMost};
    use super::*;

    #[test]
    fn only_a_number_within_its_bound_is_reached() {
        let is_reached = |wanted, found| {
            Mark::new("it", wanted, found)
                .to_string()
                .contains("reached")
        };
        assert!(is_reached(AtLeast(1.1), 1.1) && is_reached(AtMost(2.0), 0.5));
        assert!(!is_reached(AtLeast(1.1), 1.09) && !is_reached(AtMost(2.0), 2.01));
        assert!(!is_reached(AtLeast(1.1), f64::INFINITY) && !is_reached(AtMost(2.0), f64::NAN));
    }
}
