//! The calls about the whole server.

use hyper::Method;
use serde_json::Value;

use crate::types::*;
use crate::{Binary, Call, escaped};

pub fn health() -> Call<HealthDocument> {
    Call::new(Method::GET, "/healthz")
}

pub fn status() -> Call<ServerDocument> {
    Call::new(Method::GET, "/api/server")
}

/// One sample of all metrics. Its type is the server's own, `glidefs::control::MetersDocument`.
pub fn metrics() -> Call<Value> {
    Call::new(Method::GET, "/api/metrics")
}

/// Replaces the process with the installed binary, while clients stay connected.
pub fn upgrade() -> Call<UpgradeDocument> {
    Call::new(Method::POST, "/api/upgrade")
}

/// Lets the volumes of an orchestrator have up to this root format, until the server restarts.
pub fn allow_formats(root: u16) -> Call<FormatsDocument> {
    Call::new(Method::PUT, "/api/formats").with(&FormatsDocument { root })
}

/// The exports that are open or cached on this node.
pub fn exports() -> Call<Vec<ExportDocument>> {
    Call::new(Method::GET, "/api/exports")
}

/// The first page of all volumes in the store, or the page after this name.
pub fn stored_exports(after: Option<&str>) -> Call<Vec<ExportDocument>> {
    exports().flag("stored", true).query("after", after)
}

/// How much of each volume is cached, the most cached first.
pub fn cached() -> Call<Vec<CachedDocument>> {
    Call::new(Method::GET, "/api/cache")
}

/// Checks up to 500 exports, each with its generation. The response has the outcomes in order.
pub fn confirm<'a>(claims: impl Iterator<Item = (&'a str, u64)>) -> Call<Vec<Ownership>> {
    let exports = claims
        .map(|(name, generation)| Claim {
            name: name.to_owned(),
            generation,
        })
        .collect();
    Call::new(Method::POST, "/api/confirm").with(&Claims { exports })
}

/// `None` if this server does not scrub, or has not read the status yet.
pub fn scrub() -> Call<Option<ScrubDocument>> {
    Call::new(Method::GET, "/api/scrub")
}

/// Schedules the scrub until the server restarts. An interval in the server's configuration takes precedence.
pub fn schedule_scrub(interval_s: u32) -> Call<ScrubSetting> {
    Call::new(Method::PUT, "/api/scrub").with(&ScrubSetting { interval_s })
}

pub fn collect_garbage(wanted: &GcDocument) -> Call<OperationDocument> {
    Call::new(Method::POST, "/api/gc").with(wanted)
}

pub fn operations() -> Call<Vec<OperationDocument>> {
    Call::new(Method::GET, "/api/operations")
}

pub fn operation(id: &str) -> Call<OperationDocument> {
    Call::new(Method::GET, format!("/api/operations/{}", escaped(id)))
}

pub fn salvage() -> Call<Vec<SalvageDocument>> {
    Call::new(Method::GET, "/api/salvage")
}

/// A page of the ranges that have salvaged writes, starting at an offset.
pub fn salvage_ranges(id: &str, from: u64) -> Call<SalvageRanges> {
    Call::new(
        Method::GET,
        format!("/api/salvage/{}?from={from}", escaped(id)),
    )
}

/// Up to 1 MiB of salvaged data.
pub fn salvage_data(id: &str, at: u64, len: u64) -> Call<Binary> {
    Call::new(
        Method::GET,
        format!("/api/salvage/{}/data?at={at}&len={len}", escaped(id)),
    )
}
