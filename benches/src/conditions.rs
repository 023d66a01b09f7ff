//! Where and when figures were measured: without that they mean nothing.

use std::fmt;

use anyhow::Result;
use serde::Serialize;

use crate::process::{self, Ticks};

/// The machine, what was asked of it, and what else it did.
#[derive(Debug, Serialize)]
pub struct Conditions {
    machine: String,
    conditions: String,
    load_before: String,
    load_after: String,
    /// Of the cores' time, by the host of a virtual machine. Above a few, latencies are the host's.
    stolen_percent: u64,
    #[serde(skip)]
    began: Ticks,
}

impl Conditions {
    /// Of a measurement that begins now.
    pub fn begin(conditions: impl Into<String>) -> Result<Self> {
        Ok(Self {
            machine: process::machine()?,
            conditions: conditions.into(),
            load_before: process::load_average()?,
            load_after: String::new(),
            stolen_percent: 0,
            began: Ticks::now()?,
        })
    }

    /// It is over.
    pub fn end(&mut self) -> Result<()> {
        self.load_after = process::load_average()?;
        self.stolen_percent = Ticks::now()?.stolen_percent(self.began);
        Ok(())
    }
}

impl fmt::Display for Conditions {
    /// The head of a report, as Markdown.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (before, after) = (&self.load_before, &self.load_after);
        writeln!(f, "Machine: {}.", self.machine)?;
        writeln!(f, "Conditions: {}.", self.conditions)?;
        write!(f, "Load average: {before} before, {after} after. ")?;
        writeln!(
            f,
            "The host took {} % of the cores' time.",
            self.stolen_percent
        )
    }
}
