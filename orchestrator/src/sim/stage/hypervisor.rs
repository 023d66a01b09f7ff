//! The simulated hypervisor.

use std::time::Duration;

use blixard_api::model::{Generation, Name, NodeId, VmSpec};
use blixard_api::platform::Vmm;
use orchestrator_vmm::memory::{Capture, Paging};
use orchestrator_vmm::{
    Activity, Capabilities, Devices, Hypervisor, HypervisorError, Status, VmInstance,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::{Here, Instance, Line, Machine, Ownership, Planted, SHUTDOWN_MS_MAX};

impl Here {
    fn at(&self, machine: &VmInstance) -> (Name, NodeId) {
        (machine.name.clone(), self.node)
    }

    fn change(
        &self,
        machine: &VmInstance,
        change: impl FnOnce(&mut Machine),
    ) -> Result<(), HypervisorError> {
        let mut things = self.stage.lock();
        let found = things.machines.get_mut(&self.at(machine));
        let found = found.filter(|it| it.generation == machine.generation);
        change(found.ok_or_else(|| HypervisorError("it is not there".to_owned()))?);
        Ok(())
    }

    fn begin(
        &self,
        spec: &VmSpec,
        generation: Generation,
        status: Status,
    ) -> Result<(), HypervisorError> {
        let mut things = self.stage.lock();
        let disk = spec.disks[0].name.clone();
        let volume = things.volumes.get(&disk).cloned().unwrap_or_default();
        if status == Status::Runs && volume.owner != Some(self.node) && !volume.is_rbd {
            return Err(HypervisorError(format!("{disk} is not open here")));
        }
        let mirrors = Vec::from_iter(
            spec.disks
                .iter()
                .map(|it| it.name.clone())
                .filter(|it| it.as_str().ends_with("-mirror")),
        );
        if status == Status::Runs
            && mirrors
                .iter()
                .any(|it| things.volumes[it].newest != volume.newest)
        {
            things.blame(format!(
                "the disks of {} are from different instants",
                spec.name
            ));
        }
        let machine = Machine {
            mirrors,
            disks: spec.disks.len(),
            number: things.trace.len(),
            generation,
            status,
            wrote: volume.newest,
            disk,
            off_at: None,
            is_held: false,
            is_paused_by_guard: false,
            is_runner: false,
            is_blocklisted: false,
            mapped: None,
            resumed_at: 0,
            line: None,
        };
        let at = (spec.name.clone(), self.node);
        if things.machines.contains_key(&at) {
            return Err(HypervisorError("it is there already".to_owned()));
        }
        things.note(format!(
            "{} begins on {} as {status:?}",
            spec.name, self.node
        ));
        // An incoming instance is exempt: it does not run yet, and a powered-off VM is never sent.
        if status == Status::Runs && things.off.remove(&spec.name).is_some() {
            things.blame(format!("{} was off, and nobody wants it", spec.name));
        }
        things.machines.insert(at, machine);
        things.absences.heard(self.node);
        Ok(())
    }

    pub(in crate::sim) fn instances(&self) -> Vec<Instance> {
        let things = self.stage.lock();
        let here = things
            .machines
            .iter()
            .filter(|((_, on), _)| *on == self.node);
        here.map(|((name, _), it)| Instance {
            name: name.clone(),
            generation: it.generation,
        })
        .collect()
    }

    pub(in crate::sim) fn guard_pauses(&self, instance: &Instance) {
        let mut things = self.stage.lock();
        match things.machines.get_mut(&(instance.name.clone(), self.node)) {
            Some(vm) if vm.status == Status::Runs => {
                (vm.status, vm.is_paused_by_guard) = (Status::Paused, true);
                things.note(format!(
                    "the guard pauses {} on {}",
                    instance.name, self.node
                ));
            }
            Some(vm) if vm.status == Status::Incoming => vm.is_held = true,
            _ => {}
        }
    }

    pub(in crate::sim) fn guard_resumes(&self, instance: &Instance) {
        let mut things = self.stage.lock();
        if let Some(vm) = things.machines.get_mut(&(instance.name.clone(), self.node))
            && std::mem::take(&mut vm.is_paused_by_guard)
        {
            vm.status = Status::Runs;
        }
    }

    /// The root is read at once, and the response takes its time.
    pub(in crate::sim) async fn read_root(&self, disk: &Name, generation: Generation) -> Ownership {
        let (ownership, delay_ms) = {
            let mut things = self.stage.lock();
            let root = things.volumes.get(disk).map(|it| (it.owner, it.generation));
            let ownership = if things.without_store.contains(&self.node) {
                Ownership::Unknown
            } else if root == Some((Some(self.node), generation))
                || things.planted == Planted::StaleRoot
            {
                Ownership::Confirmed
            } else {
                Ownership::Fenced
            };
            (ownership, things.chance.below(1500))
        };
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        ownership
    }
}

impl Hypervisor for Here {
    async fn list(&self) -> Result<Vec<VmInstance>, HypervisorError> {
        let things = self.stage.lock();
        let here = things
            .machines
            .iter()
            .filter(|((_, on), _)| *on == self.node);
        let actual = here.map(|((name, _), machine)| VmInstance {
            name: name.clone(),
            generation: machine.generation,
            status: machine.status,
        });
        Ok(actual.collect())
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { cpus_max: 8 }
    }

    async fn lacks(&self, _spec: &VmSpec) -> Result<Option<String>, HypervisorError> {
        Ok(None)
    }

    async fn start(&self, spec: &VmSpec, generation: Generation) -> Result<(), HypervisorError> {
        self.stage.take_time().await;
        match spec.command_line.as_str() {
            "fail" => return Err(HypervisorError("it cannot boot".to_owned())),
            "slow" => tokio::time::sleep(Duration::from_secs(2)).await,
            _ => {}
        }
        self.begin(spec, generation, Status::Runs)
    }

    async fn start_with(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
    ) -> Result<(), HypervisorError> {
        self.start(spec, generation).await?;
        let instance = VmInstance {
            name: spec.name.clone(),
            generation,
            status: Status::Runs,
        };
        self.change(&instance, |it| it.is_runner = devices.vmm != Vmm::default())
    }

    async fn change_disks(
        &self,
        instance: &VmInstance,
        spec: &VmSpec,
        _devices: &Devices,
    ) -> Result<(), HypervisorError> {
        self.stage.take_time().await;
        self.change(instance, |it| it.disks = spec.disks.len())?;
        self.stage.take_time().await;
        Ok(())
    }

    async fn power_down(&self, machine: &VmInstance) -> Result<(), HypervisorError> {
        let mut is_frozen = false;
        self.change(machine, |it| {
            is_frozen = it.is_runner && it.is_paused_by_guard;
        })?;
        if is_frozen {
            return Err(HypervisorError("its process is stopped".to_owned()));
        }
        let ms = self.stage.lock().chance.below(SHUTDOWN_MS_MAX);
        let at = Instant::now() + Duration::from_millis(ms);
        self.change(machine, |it| it.off_at = it.off_at.or(Some(at)))
    }

    async fn end(&self, machine: &VmInstance) -> Result<(), HypervisorError> {
        self.stage.take_time().await;
        self.stage.lock().machines.remove(&self.at(machine));
        Ok(())
    }

    async fn forget(&self, _name: &Name) -> Result<(), HypervisorError> {
        Ok(())
    }

    async fn pause(&self, machine: &VmInstance) -> Result<(), HypervisorError> {
        self.change(machine, |it| {
            (it.status, it.is_paused_by_guard) = (Status::Paused, false);
        })
    }

    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result<(), HypervisorError> {
        self.stage.take_time().await;
        self.begin(spec, generation, Status::Incoming)
    }

    async fn receive_with(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
    ) -> Result<(), HypervisorError> {
        self.receive(spec, generation).await?;
        let instance = VmInstance {
            name: spec.name.clone(),
            generation,
            status: Status::Incoming,
        };
        let mapped = devices
            .image
            .as_ref()
            .map(|it| it.snapshot.clone())
            .inspect(|_| self.stage.note(format!("{} maps an image", spec.name)));
        self.change(&instance, |it| it.mapped = mapped)
    }

    /// One VM saves its memory as a stream, so that the simulation also covers that path.
    fn paging(&self, instance: &VmInstance) -> std::io::Result<Paging> {
        let things = self.stage.lock();
        let mapped = things
            .machines
            .get(&self.at(instance))
            .ok_or(std::io::ErrorKind::NotFound)?
            .mapped
            .clone();
        Ok(
            match mapped.filter(|_| things.planted != Planted::ForgottenMapping) {
                Some(snapshot) => Paging::Mapped(snapshot),
                None if instance.name.as_str() == "vm-1" => Paging::Stream("it is vm-1"),
                None => Paging::Anonymous,
            },
        )
    }

    async fn capture(&self, instance: &VmInstance) -> Result<Capture, HypervisorError> {
        self.stage.take_time().await;
        let mut capture = None;
        self.change(instance, |it| capture = Some(it.capture()))?;
        Ok(capture.expect("the instance exists"))
    }

    async fn send<L>(
        &self,
        machine: &VmInstance,
        line: L,
        _downtime_max: Duration,
    ) -> Result<(), HypervisorError>
    where
        L: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        self.stage.take_time().await;
        self.change(machine, |it| {
            it.status = Status::Paused;
            it.line = Some(Line(Box::new(line)));
            it.is_paused_by_guard = false;
        })
    }

    async fn finish_sending(&self, machine: &VmInstance) -> Result<(), HypervisorError> {
        let mut memory = None;
        self.change(machine, |it| {
            memory = it.line.take().map(|line| (line, it.wrote));
        })?;
        let (Line(mut line), wrote) =
            memory.ok_or_else(|| HypervisorError("no line".to_owned()))?;
        let sent = async {
            line.write_all(wrote.to_string().as_bytes()).await?;
            line.shutdown().await
        };
        sent.await
            .map_err(|error| HypervisorError(error.to_string()))
    }

    async fn recall(
        &self,
        machine: &VmInstance,
        memory: impl AsyncRead + Unpin + Send,
    ) -> Result<(), HypervisorError> {
        if self.stage.lock().broken.contains(&self.node) {
            return Err(HypervisorError("a library is missing".to_owned()));
        }
        self.stage
            .arrive((&machine.name, self.node), memory)
            .await?;
        self.change(machine, |it| it.status = Status::Paused)
    }

    async fn give_up_sending(&self, machine: &VmInstance) -> Result<(), HypervisorError> {
        self.resume(machine).await
    }

    async fn activity(&self, _machine: &VmInstance) -> Result<Activity, HypervisorError> {
        Ok(Activity::default())
    }

    async fn resume(&self, machine: &VmInstance) -> Result<(), HypervisorError> {
        self.change(machine, |it| {
            it.line = None;
            it.is_paused_by_guard = false;
            it.status = Status::Runs;
        })
    }
}
