//! Says why the scheduler chose a node. Pure.

use std::collections::BTreeSet;

use blixard_api::model::NodeId;

use super::warmth::Warmth;
use super::{baseline, cached, free, near, preferred, why_not, zones};
use crate::{State, Vm};

pub(crate) fn reason(state: &State, warmth: &Warmth, vm: &Vm, node: NodeId) -> String {
    if vm.evicted.is_some_and(|it| it.node == node) {
        return "the node came back before the VM had moved".to_owned();
    }
    if vm.guest.deployment.is_some() {
        return match state.zone(node) {
            Some(zone) => format!(
                "its zone {zone} had the fewest replicas of the deployment, and it had the fewest there"
            ),
            None => "it had the fewest replicas of the deployment".to_owned(),
        };
    }
    let cached = cached(state, warmth, vm);
    let free_mb = free(state, node).memory_mb;
    let mut text = match cached
        .get(&node)
        .filter(|_| preferred(state, vm, &cached).contains(&node))
    {
        Some(it) if it.bytes > 0 => {
            let hot = it
                .hot_percent()
                .map(|it| format!(", and {it}% of its hot data"));
            format!(
                "it had {}% of the VM's data in its cache{}",
                it.percent,
                hot.unwrap_or_default()
            )
        }
        Some(_) => "it was the last to use the VM's data".to_owned(),
        None if near(state, vm).contains(&node) => {
            "it ran a VM that this one should be near".to_owned()
        }
        None if baseline(state, vm, &BTreeSet::new()) == Some(node) => {
            format!("it had the most free memory of the eligible nodes ({free_mb} MiB)")
        }
        None => format!("it had {free_mb} MiB free, and better nodes were starting other VMs"),
    };
    let zone = zones::to_stay_in(state, vm);
    if let Some(zone) = zone {
        text = format!("it was in the VM's zone {zone}, where {text}");
    }
    let own_bytes = cached.get(&node).map_or(0, |it| it.weighted_bytes);
    if let Some((warmest, _)) = cached
        .iter()
        .filter(|it| it.1.weighted_bytes > own_bytes)
        .max_by_key(|it| it.1.weighted_bytes)
        && let Some(other) = state.nodes.get(warmest)
    {
        let why = match why_not(state, vm, *warmest) {
            Some(why) => why.to_string(),
            None if zone.is_some() && state.zone(*warmest) != zone => {
                "it was in another zone".to_owned()
            }
            None => "it was busier".to_owned(),
        };
        text += &format!(
            "; {} was warmer, but was passed over: {why:.200}",
            other.name
        );
    }
    text
}
