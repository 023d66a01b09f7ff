//! Puts function instances on networks.
//!
//! An instance keeps user-mode networking, so it needs no address, link or change in the guest. Its hypervisor connects from
//! the node's address on the network, and the firewall gives that hypervisor's UID the rights and limits of a VM there.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::sync::{Semaphore, watch};

use super::host::run;
use super::plan::Plan;

/// The packets of instances have this TTL, which tells them from those of the node's proxies.
pub(super) const TTL: u8 = 63;

#[derive(Debug)]
pub(super) struct Members {
    /// The bridge of each UID.
    bridges: watch::Sender<BTreeMap<u32, String>>,
    /// Held while nftables changes, so that new rules never lack a member.
    turn: Semaphore,
}

/// Dropping it takes the instance off the network.
#[derive(Debug)]
pub struct Membership {
    members: Arc<Members>,
    table: String,
    user: u32,
}

impl Default for Members {
    fn default() -> Self {
        Self {
            bridges: watch::Sender::default(),
            turn: Semaphore::new(1),
        }
    }
}

impl Members {
    /// Replaces the node's rules, and adds the members to them.
    pub(super) async fn install(&self, table: &str, rules: &str, plan: &Plan) -> io::Result<()> {
        let _turn = self.turn.acquire().await;
        let members = self.bridges.borrow().clone();
        let kept = members
            .iter()
            .filter(|it| plan.bridges.iter().any(|bridge| bridge.name() == *it.1));
        let rules = kept.fold(rules.to_owned(), |text, (user, bridge)| {
            text + &addition(table, *user, bridge)
        });
        run("nft -f -", &rules).await.map(drop)
    }

    pub(super) async fn add(
        self: &Arc<Self>,
        table: String,
        user: u32,
        bridge: String,
    ) -> io::Result<Membership> {
        let (_turn, command) = (self.turn.acquire().await, addition(&table, user, &bridge));
        self.bridges
            .send_modify(|all| drop(all.insert(user, bridge)));
        let membership = Membership {
            members: Arc::clone(self),
            table,
            user,
        };
        run("nft -f -", &command).await.map(|_| membership)
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let (members, user) = (Arc::clone(&self.members), self.user);
        let command = format!("delete element inet {} members {{ {user} }}\n", self.table);
        tokio::spawn(async move {
            let _turn = members.turn.acquire().await;
            members.bridges.send_modify(|all| drop(all.remove(&user)));
            run("nft -f -", &command).await.ok();
        });
    }
}

fn addition(table: &str, user: u32, bridge: &str) -> String {
    format!("add element inet {table} members {{ {user} : goto instance-{bridge} }}\n")
}
