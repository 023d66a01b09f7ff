//! Applies log entries: the only way in which the state changes. Pure.

use blixard_api::model::{Name, NodeId};

use crate::{
    ANSWERS_MAX, AutomationChange, CHECKED_VMS_MAX, Change, Define, Done, Entry, HealthChange,
    NOTE_CHARS_MAX, Node, NodeChange, Outcome, Refused, Request, ResourceError, State, VmChange,
};

impl State {
    pub fn apply_entry(&mut self, entry: &Entry) -> Outcome {
        // This refusal is not recorded, so the proposer can use the same ID for a change to the newer definition.
        if let Change::Conditional { revision, change } = &entry.command
            && entry
                .id
                .as_ref()
                .is_none_or(|id| self.answered(id).is_none())
        {
            self.check_unchanged(change, *revision)?;
        }
        let outcome = self.once(entry.id.as_ref(), entry.at_ms, |state| {
            state.run(&entry.command, entry.at_ms)
        });
        debug_assert!(
            self.vms.len() > CHECKED_VMS_MAX || *self.totals == self.recount(),
            "{entry:?}"
        );
        outcome
    }

    /// Applies a request in its released form.
    pub fn apply(&mut self, request: &Request) -> Outcome {
        self.once(request.id.as_ref(), request.at_ms, |state| {
            state.run(&request.command.clone().into(), request.at_ms)
        })
    }

    /// Makes a change, unless its ID already has an outcome.
    fn once(
        &mut self,
        id: Option<&String>,
        at_ms: u64,
        change: impl FnOnce(&mut Self) -> Result<(), Refused>,
    ) -> Outcome {
        if let Some(outcome) = id.and_then(|id| self.answered(id)) {
            return outcome;
        }
        self.revision += 1;
        if self.schema >= 10 {
            self.latest_ms = self.latest_ms.max(at_ms);
        }
        let schema = self.schema;
        let outcome = change(self).map(|()| Done {
            revision: self.revision,
        });
        if self.schema != schema {
            self.rebuild_indexes();
        }
        self.forget_adopted_volumes();

        if let Some(id) = id {
            self.answers.push_back((id.clone(), outcome.clone()));
            if self.answers.len() > ANSWERS_MAX
                && let Some((id, _)) = self.answers.pop_front()
                && self.schema >= 9
            {
                self.forgotten.insert(&id, at_ms);
            }
        }
        outcome
    }

    /// Makes a change, and keeps the indexes up to date.
    pub(crate) fn run(&mut self, change: &Change, at_ms: u64) -> Result<(), Refused> {
        if let Some(vm) = change.indexed_vm() {
            return self.reindexing(vm, |state| state.change(change, at_ms));
        }
        let Some(node) = change.indexed_node() else {
            return self.change(change, at_ms);
        };
        self.index.leave_node(&self.nodes, node);
        let outcome = self.change(change, at_ms);
        self.index.enter_node(&self.nodes, node);
        self.take_back(node, at_ms);
        outcome
    }

    pub(crate) fn change(&mut self, change: &Change, at_ms: u64) -> Result<(), Refused> {
        if self.automation.is_fenced && !change.is_allowed_when_fenced() {
            return Err(ResourceError::Fenced.into());
        }
        self.check_shares(change)?;
        match change {
            Change::Node(change) => self.change_node(change, at_ms)?,
            Change::Health(change) => {
                self.change_health(change, at_ms)?;
                if let HealthChange::Configure(_) = change {
                    self.overcommit_all();
                }
            }
            Change::Keys(change) => self.change_keys(change)?,
            Change::Rewind => self.rewind(at_ms),
            Change::Vm(change) => self.change_vm(change, at_ms)?,
            Change::Live(change) => self.change_live(change, at_ms)?,
            Change::Failover(change) => self.change_failover(change, at_ms)?,
            Change::Sandbox(change) => self.change_sandbox(change, at_ms)?,
            Change::Operation(change) => self.change_operation(change, at_ms)?,
            Change::Snapshot(change) => self.change_snapshots(change, at_ms)?,
            Change::Checkpoint(change) => self.change_checkpoints(change, at_ms)?,
            Change::Archive(change) => self.change_archive(change, at_ms)?,
            Change::Image(change) => self.change_image(change, at_ms)?,
            Change::Volume(change) => self.change_volume(change, at_ms)?,
            Change::Ceph(change) => self.change_ceph(change)?,
            Change::Network(change) => self.change_network(change)?,
            Change::Route(change) => self.change_route(change, at_ms)?,
            Change::Certificate(change) => self.change_certificate(change, at_ms)?,
            Change::Deployment(change) => self.change_deployment(change, at_ms)?,
            Change::Automation(AutomationChange::Place { vm, node, reason }) => {
                self.place(vm, *node, Some(reason), at_ms)?;
            }
            Change::Automation(change) => self.change_automation(change, at_ms)?,
            Change::TrustNixKey(key) => _ = self.nix_keys.insert(key.clone()),
            Change::RevokeNixKeys { rotation } => self.revoke_nix_keys(*rotation)?,
            Change::NixPublished(path) => self.archive.record_closure(path),
            Change::Function(change) => {
                self.check_aliased_quota(change)?;
                self.change_function(change, at_ms)?;
            }
            Change::Grant(change) => self.change_grant(change)?,
            Change::Rebuilt(rebuilt) => self.replace_snapshot(rebuilt, at_ms)?,
            Change::SnapshotTaken(taken) => self.functions.record_snapshot(taken)?,
            Change::Tenancy(change) => self.change_tenancy(change, at_ms)?,
            Change::Owner(change) => self.change_owners(change)?,
            Change::Usage(change) => self.change_usage(change)?,
            Change::Deleting(kind, key) => self.record_deletion(*kind, key, at_ms),
            Change::Conditional { change, .. } => self.run(change, at_ms)?,
        }
        self.record_write(change);
        Ok(())
    }

    fn change_node(&mut self, change: &NodeChange, at_ms: u64) -> Result<(), Refused> {
        match change {
            NodeChange::Join {
                node,
                name,
                resources,
                labels,
                taints,
                schema,
            } => {
                self.join(
                    *node,
                    Node {
                        schema: *schema,
                        name: name.clone(),
                        resources: *resources,
                        labels: labels.clone(),
                        taints: taints.clone(),
                        is_lost: false,
                        is_draining: false,
                        maintenance_s: None,
                    },
                );
                Ok(())
            }
            NodeChange::Maintain { node, window_s } => self.maintain(*node, *window_s, at_ms),
            NodeChange::Advertise { node, platform } => {
                self.nodes.get(node).ok_or(Refused::NoNode(*node))?;
                self.platforms.insert(*node, platform.clone());
                Ok(())
            }
            NodeChange::Invite { hash, until_ms } => self.invite(hash, *until_ms, at_ms),
            NodeChange::Admit { hash, node } => self.admit(hash, *node, at_ms),
            NodeChange::Leave { node } => self.leave(*node, at_ms),
            NodeChange::Drain { node, is_draining } => self.drain(*node, *is_draining, at_ms),
            NodeChange::Hear { node, is_lost } => self.hear(*node, *is_lost, at_ms),
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm per change")]
    fn change_vm(&mut self, change: &VmChange, at_ms: u64) -> Result<(), Refused> {
        match change {
            VmChange::ClaimDisk {
                vm,
                generation,
                disk,
                is_claimed,
            } => self.claim_disk(vm, *generation, disk, *is_claimed),
            VmChange::ForkMemory {
                vm,
                source,
                changed,
                memory,
            } => self.fork_memory(vm, source, *changed, memory, at_ms),
            VmChange::Guest {
                vm,
                generation,
                report,
            } => self.report_guest(vm, *generation, report, at_ms),
            VmChange::Define { vm, how } => match how {
                Define::Create => self.create(vm, at_ms),
                Define::Fork => self.create_fork(vm, at_ms),
                Define::Change => self.change_spec(vm, at_ms),
                Define::Restart { at_once } => {
                    self.restart(&vm.spec.name, *at_once, Some(vm), at_ms)
                }
            },
            VmChange::CreateFork { spec } => self.create_fork(&spec.clone().into(), at_ms),
            VmChange::DeleteKeepingDisks { vm } => self.delete_keeping_disks(vm, at_ms),
            VmChange::Warn { vm, what } => {
                self.event_verbatim(vm, at_ms, what.chars().take(NOTE_CHARS_MAX).collect());
                Ok(())
            }
            VmChange::Create { spec } => self.create(&spec.clone().into(), at_ms),
            VmChange::Change { spec } => self.change_spec(&spec.clone().into(), at_ms),
            VmChange::Want {
                vm,
                wanted,
                at_once,
            } => self.want(vm, *wanted, *at_once, at_ms),
            VmChange::Restart { vm, at_once, next } => {
                let next = next.as_deref().cloned().map(Into::into);
                self.restart(vm, *at_once, next.as_ref(), at_ms)
            }
            VmChange::Rest { vm, generation } => self.rest(vm, *generation, at_ms),
            VmChange::Wake { vm } => self.wake(vm, at_ms),
            VmChange::Keep {
                vm,
                generation,
                memory,
            } => self.keep(vm, *generation, memory),
            VmChange::Recall { vm, generation } => self.recall(vm, *generation),
            VmChange::Place { vm, node } => self.place(vm, *node, None, at_ms),
            VmChange::Migrate {
                vm,
                node,
                downtime_max_ms,
            } => self.migrate(vm, *node, *downtime_max_ms, at_ms),
            VmChange::Moving {
                vm,
                generation,
                step,
            } => self.moving(vm, *generation, step, at_ms),
            VmChange::Evict { vm, node } => self.evict(vm, *node, at_ms),
            VmChange::Report {
                vm,
                generation,
                found,
            } => self.report(vm, *generation, found, at_ms),
            VmChange::Note {
                vm,
                generation,
                what,
            } => self.note(vm, *generation, what, at_ms),
        }
    }
}

impl Change {
    /// The VM whose index entries this may change.
    fn indexed_vm(&self) -> Option<&Name> {
        match self {
            Self::Vm(VmChange::Warn { .. }) => None,
            Self::Vm(change) => Some(change.vm()),
            Self::Live(change) => Some(change.vm()),
            Self::Failover(change) => Some(change.vm()),
            Self::Sandbox(change) => Some(change.vm()),
            Self::Snapshot(change) => Some(change.vm()),
            Self::Checkpoint(change) => Some(change.vm()),
            Self::Deployment(change) => change.vm(),
            Self::Automation(AutomationChange::Place { vm, .. }) => Some(vm),
            _ => None,
        }
    }

    fn indexed_node(&self) -> Option<NodeId> {
        match self {
            Self::Node(
                NodeChange::Join { node, .. }
                | NodeChange::Leave { node }
                | NodeChange::Drain { node, .. }
                | NodeChange::Maintain { node, .. }
                | NodeChange::Hear { node, .. },
            ) => Some(*node),
            _ => None,
        }
    }

    /// A fenced cluster only keeps its nodes running.
    fn is_allowed_when_fenced(&self) -> bool {
        matches!(
            self,
            Self::Conditional { .. }
                | Self::Node(
                    NodeChange::Join { .. }
                        | NodeChange::Hear { .. }
                        | NodeChange::Maintain { .. }
                        | NodeChange::Advertise { .. }
                )
                | Self::Health(_)
                | Self::Rewind
                | Self::Keys(_)
                | Self::Grant(_)
                | Self::Tenancy(_)
        )
    }
}
