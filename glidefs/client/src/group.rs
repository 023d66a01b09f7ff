//! The calls about groups.

use hyper::Method;

use crate::types::*;
use crate::{Call, escaped};

/// A group, by its name or ID.
#[derive(Clone, Copy, Debug)]
pub struct Group<'a>(&'a str);

impl<'a> Group<'a> {
    pub fn named(name_or_id: &'a str) -> Self {
        Self(name_or_id)
    }

    /// The first page of all groups, or the page after this ID.
    pub fn list(after: Option<&str>) -> Call<Vec<GroupDocument>> {
        Call::new(Method::GET, "/api/groups").query("after", after)
    }

    pub fn form(wanted: &FormGroupDocument) -> Call<OperationDocument> {
        Call::new(Method::POST, "/api/groups").with(wanted)
    }

    pub fn get(self) -> Call<GroupDocument> {
        self.call(Method::GET, "")
    }

    pub fn dissolve(self, request_id: Option<&str>) -> Call<OperationDocument> {
        self.call(Method::DELETE, "")
            .query("request_id", request_id)
    }

    pub fn fork(self, wanted: &ForkGroupDocument) -> Call<GroupDocument> {
        self.call(Method::POST, "/fork").with(wanted)
    }

    /// The snapshots that all members have, oldest first.
    pub fn snapshots(self) -> Call<Vec<GroupSnapshotDocument>> {
        self.call(Method::GET, "/snapshots")
    }

    pub fn take_snapshot(self, wanted: &TakeSnapshotDocument) -> Call<GroupSnapshotDocument> {
        self.call(Method::POST, "/snapshots").with(wanted)
    }

    pub fn restore(self, wanted: &RestoreDocument) -> Call<OperationDocument> {
        self.call(Method::POST, "/restore").with(wanted)
    }

    fn call<T>(self, method: Method, rest: &str) -> Call<T> {
        Call::new(method, format!("/api/groups/{}{rest}", escaped(self.0)))
    }
}
