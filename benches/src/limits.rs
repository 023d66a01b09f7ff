//! Whether an export that is limited gets what it was told, no more and no less, from a client that asks for all.

use anyhow::Result;
use glidefs_benches::fio::{self, FLOOD, Shape};
use serde_json::json;

use crate::marks::Mark;
use crate::marks::Wanted::AtMost;
use crate::target::Target;

/// What `--only` selects it by.
pub(crate) const NAME: &str = "limits";
const IOPS_MAX: u32 = 5000;
/// Long enough for the burst at the beginning to be a hundredth.
const SHAPE: Shape = Shape {
    region_mib: 64,
    seconds: 10,
};
const BURST_MS: u32 = 100;

pub(crate) fn measure(glidefs: &Target) -> Result<Vec<Mark>> {
    let held = |(key, limit): (&str, u32)| {
        let server = glidefs.server()?;
        server.connect(key)?.disconnect()?;
        let limits = json!({ "limits": { key: limit, "burst_ms": BURST_MS } });
        server.ask_for_success("PUT", &format!("/api/exports/{key}"), Some(&limits))?;
        let iops = fio::run(&glidefs.uri_of(key), &FLOOD, &SHAPE)?.iops;
        glidefs.settle_exports(&[key.to_owned()])?;
        let off = (iops / f64::from(IOPS_MAX) - 1.0).abs() * 100.0;
        Ok(Mark::new(
            format!("`{key}` of an export: off by, %"),
            AtMost(5.0),
            off,
        ))
    };
    let limits = [("iops_max", IOPS_MAX), ("bytes_per_s_max", IOPS_MAX * 4096)];
    limits.into_iter().map(held).collect()
}
