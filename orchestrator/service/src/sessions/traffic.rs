//! Counts the requests that this node proxies, for the autoscaler and the metrics.

#![expect(
    clippy::disallowed_types,
    reason = "all connections share the counts, and never wait while they hold them"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blixard_api::model::Name;
use tokio::time::Instant;

/// A peak that nobody has asked for in this time no longer counts.
const PEAK_AGE_MAX: Duration = Duration::from_secs(10);
/// Bounds the counts of deleted routes on a node that nobody scrapes.
const SERIES_MAX: usize = 20_000;

/// All clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct Traffic(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    services: BTreeMap<Name, Concurrency>,
    /// By VM, and by whether they are requests or connections.
    vms: BTreeMap<(Name, bool), u32>,
    /// By route and status code: the responses, and the time to their headers.
    routes: BTreeMap<(Name, u16), (u64, Duration)>,
}

#[derive(Debug)]
struct Concurrency {
    current: u32,
    /// The highest count, and when it was reached.
    peak: (u32, Instant),
}

/// A request or connection, until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    traffic: Traffic,
    service: Name,
    /// Its VM, and whether it is a request.
    target: Option<(Name, bool)>,
}

impl InFlight {
    pub fn set_request_to(&mut self, vm: &Name) {
        self.retarget(Some((vm.clone(), true)));
    }

    pub fn set_connection_to(&mut self, vm: &Name) {
        self.retarget(Some((vm.clone(), false)));
    }

    /// The request has become a connection.
    #[must_use]
    pub fn upgraded(mut self) -> Self {
        self.retarget(self.target.clone().map(|(vm, _)| (vm, false)));
        self
    }

    fn retarget(&mut self, target: Option<(Name, bool)>) {
        let vms = &mut self.traffic.lock().vms;
        if let Some(next) = &target {
            *vms.entry(next.clone()).or_default() += 1;
        }
        if let Some(old) = std::mem::replace(&mut self.target, target)
            && let Some(count @ 2..) = vms.remove(&old)
        {
            vms.insert(old, count - 1);
        }
    }
}

impl Concurrency {
    fn recent_peak(&self) -> u32 {
        if self.peak.1.elapsed() < PEAK_AGE_MAX {
            self.peak.0
        } else {
            self.current
        }
    }
}

impl Traffic {
    pub fn begin(&self, service: &Name) -> InFlight {
        let services = &mut self.lock().services;
        if !services.contains_key(service) {
            services.retain(|_, it| it.recent_peak() > 0);
        }
        let it = services.entry(service.clone()).or_insert(Concurrency {
            current: 0,
            peak: (0, Instant::now()),
        });
        it.current += 1;
        if it.current >= it.recent_peak() {
            it.peak = (it.current, Instant::now());
        }
        InFlight {
            traffic: self.clone(),
            service: service.clone(),
            target: None,
        }
    }

    /// The VMs that have traffic, each with whether that includes a request.
    pub(crate) fn busy_vms(&self) -> BTreeMap<Name, bool> {
        self.lock().vms.keys().cloned().collect()
    }

    pub(super) fn in_flight(&self, service: &Name) -> u32 {
        self.lock().services.get(service).map_or(0, |it| it.current)
    }

    /// The most concurrent requests of each service since the last call.
    pub(crate) fn take_peaks(&self) -> BTreeMap<Name, u32> {
        let take = |(service, it): (&Name, &mut Concurrency)| {
            let peak = it.recent_peak();
            it.peak = (it.current, Instant::now());
            (service.clone(), peak)
        };
        self.lock().services.iter_mut().map(take).collect()
    }

    pub fn count_response(&self, route: Name, code: u16, time: Duration) {
        let (routes, key) = (&mut self.lock().routes, (route, code));
        if routes.len() < SERIES_MAX || routes.contains_key(&key) {
            let it = routes.entry(key).or_default();
            *it = (it.0 + 1, it.1 + time);
        }
    }

    /// Forgets the routes that no longer exist.
    pub(crate) fn responses(
        &self,
        exists: impl Fn(&Name) -> bool,
    ) -> BTreeMap<(Name, u16), (u64, Duration)> {
        let routes = &mut self.lock().routes;
        routes.retain(|key, _| exists(&key.0));
        routes.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.retarget(None);
        if let Some(it) = self.traffic.lock().services.get_mut(&self.service) {
            it.current -= 1;
        }
    }
}
