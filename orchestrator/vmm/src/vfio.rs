//! Chooses the PCI devices that a guest gets through VFIO.
//!
//! The kernel lets one process open an IOMMU group. That is the only record of which devices are in use, so it survives a
//! restart of the daemon and ends with the guest's hypervisor.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::definition::PCI_DEVICES_MAX;
use blixard_api::hardware::PciAddress;
use blixard_api::model::Name;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A hypervisor that was just killed keeps its devices until the kernel has unpinned its memory and reset them.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The host drivers that the kernel tolerates in a group that a guest uses.
const DRIVERS_WITHOUT_DMA: [&str; 2] = ["pci-stub", "pcieport"];

/// This node's configured devices. All clones share their reservations.
#[derive(Clone, Debug, Default)]
pub struct PciDevices {
    configured: BTreeMap<Name, Vec<PciAddress>>,
    /// Has `sys` and `dev`.
    root: PathBuf,
    reserved: watch::Sender<BTreeSet<PciAddress>>,
}

/// Keeps other guests from choosing these devices. Drop it once the hypervisor has opened them.
#[derive(Debug)]
pub struct Reservation {
    pub addresses: Vec<PciAddress>,
    reserved: watch::Sender<BTreeSet<PciAddress>>,
}

struct Device<'a> {
    name: &'a Name,
    address: &'a PciAddress,
    /// The file of its IOMMU group, or why no guest can have the device.
    group: Result<PathBuf, &'static str>,
}

impl PciDevices {
    pub fn new(configured: BTreeMap<Name, Vec<PciAddress>>) -> Self {
        Self {
            configured,
            root: "/".into(),
            reserved: watch::Sender::default(),
        }
    }

    /// The number of usable devices of each name that has any.
    pub fn counts(&self) -> BTreeMap<Name, u32> {
        let mut counts = BTreeMap::new();
        for device in self.inspect().into_iter().filter(|it| it.group.is_ok()) {
            *counts.entry(device.name.clone()).or_default() += 1;
        }
        counts
    }

    /// Why each of the other devices is unusable.
    pub fn problems(&self) -> Vec<String> {
        let problems = self.inspect().into_iter().filter_map(|it| {
            Some(format!(
                "{} ({}): {}",
                it.address.as_str(),
                it.name,
                it.group.err()?
            ))
        });
        problems.collect()
    }

    /// Leaves out the names that the node only counts.
    pub fn select(&self, wanted: &BTreeMap<Name, u32>) -> BTreeMap<Name, u32> {
        let mut selected = wanted.clone();
        selected.retain(|name, _| self.configured.contains_key(name));
        selected
    }

    /// Fails with a description of what the node lacks.
    pub async fn reserve(&self, wanted: &BTreeMap<Name, u32>) -> Result<Reservation, String> {
        if wanted.values().sum::<u32>() > PCI_DEVICES_MAX {
            return Err(format!(
                "room for more than {PCI_DEVICES_MAX} PCI devices in a guest"
            ));
        }
        let started = Instant::now();
        loop {
            match self.try_reserve(wanted) {
                Err(_) if started.elapsed() < RELEASE_WAIT_MAX => sleep(POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    fn try_reserve(&self, wanted: &BTreeMap<Name, u32>) -> Result<Reservation, String> {
        let mut outcome = Ok(Vec::new());
        if !wanted.is_empty() {
            self.reserved.send_modify(|reserved| {
                outcome = self.choose(wanted, reserved);
                reserved.extend(outcome.iter().flatten().cloned());
            });
        }
        outcome.map(|addresses| Reservation {
            addresses,
            reserved: self.reserved.clone(),
        })
    }

    /// A reserved group is never probed, because that could make its hypervisor's own open fail.
    fn choose(
        &self,
        wanted: &BTreeMap<Name, u32>,
        reserved: &BTreeSet<PciAddress>,
    ) -> Result<Vec<PciAddress>, String> {
        let (devices, mut chosen) = (self.inspect(), Vec::new());
        let can_open = |group: &PathBuf| File::options().read(true).write(true).open(group).is_ok();
        for (name, count) in wanted {
            let mut free = devices.iter().filter(|it| {
                it.name == name
                    && !reserved.contains(it.address)
                    && it.group.as_ref().is_ok_and(can_open)
            });
            for _ in 0..*count {
                let device = free
                    .next()
                    .ok_or_else(|| format!("{count} free `{name}` devices"))?;
                chosen.push(device.address.clone());
            }
        }
        Ok(chosen)
    }

    fn inspect(&self) -> Vec<Device<'_>> {
        let mut groups = BTreeSet::new();
        let all = self
            .configured
            .iter()
            .flat_map(|(name, addresses)| addresses.iter().map(move |it| (name, it)));
        let devices = all.map(|(name, address)| {
            let group = self.group(address).and_then(|it| {
                groups
                    .insert(it.clone())
                    .then_some(it)
                    .ok_or("another listed device is in its IOMMU group; list only one of them")
            });
            Device {
                name,
                address,
                group,
            }
        });
        devices.collect()
    }

    fn group(&self, address: &PciAddress) -> Result<PathBuf, &'static str> {
        let device = self.root.join("sys/bus/pci/devices").join(address.as_str());
        if !device.exists() {
            return Err("there is no such device; see `lspci -D`");
        }
        let group = link_name(&device.join("iommu_group"))
            .ok_or("it is in no IOMMU group; enable the IOMMU in the firmware and the kernel")?;
        if link_name(&device.join("driver")).is_none_or(|it| !it.contains("vfio")) {
            return Err(
                "it is not bound to vfio-pci; use `driverctl set-override`, or the kernel argument `vfio-pci.ids`",
            );
        }
        if !device.join("reset").exists() {
            return Err(
                "the kernel cannot reset it, so a guest would inherit the state of the one before",
            );
        }
        let members = device
            .join("iommu_group/devices")
            .read_dir()
            .into_iter()
            .flatten()
            .flatten();
        let mut drivers = members.filter_map(|it| link_name(&it.path().join("driver")));
        if drivers.any(|it| !it.contains("vfio") && !DRIVERS_WITHOUT_DMA.contains(&it.as_str())) {
            return Err(
                "a device of its IOMMU group, such as a GPU's audio function, has a host driver; bind it to vfio-pci too",
            );
        }
        Ok(self.root.join("dev/vfio").join(group))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved
            .send_modify(|all| all.retain(|it| !self.addresses.contains(it)));
    }
}

fn link_name(link: &Path) -> Option<String> {
    Some(link.read_link().ok()?.file_name()?.to_str()?.to_owned())
}

/// QEMU's options for these devices. Each gets a PCI Express port, which GPU drivers expect.
pub(crate) fn qemu_arguments(addresses: &[PciAddress]) -> impl Iterator<Item = String> {
    addresses.iter().enumerate().flat_map(|(index, address)| {
        let port = format!("pcie-root-port,id=host{index},chassis=2,slot={index},addr=0x1c.{index},multifunction=on");
        let device = format!("vfio-pci,host={},bus=host{index}", address.as_str());
        ["-device".to_owned(), port, "-device".to_owned(), device]
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Each device has its IOMMU group, its driver, and whether it can be reset.
    fn host(devices: &[(Option<u8>, &str, bool)]) -> (tempfile::TempDir, PciDevices) {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("dev/vfio")).unwrap();
        let mut addresses = Vec::new();
        for (bus, (group, driver, has_reset)) in devices.iter().enumerate() {
            let address = PciAddress::try_from(format!("0{bus}:00.0")).unwrap();
            let directory = root
                .path()
                .join("sys/bus/pci/devices")
                .join(address.as_str());
            std::fs::create_dir_all(&directory).unwrap();
            symlink(format!("../drivers/{driver}"), directory.join("driver")).unwrap();
            if let Some(group) = group {
                symlink(format!("../{group}"), directory.join("iommu_group")).unwrap();
                File::create(root.path().join(format!("dev/vfio/{group}"))).unwrap();
            }
            if *has_reset {
                File::create(directory.join("reset")).unwrap();
            }
            addresses.push(address);
        }
        let devices = PciDevices {
            root: root.path().into(),
            ..PciDevices::new([("gpu".parse().unwrap(), addresses)].into())
        };
        (root, devices)
    }

    fn gpus(count: u32) -> BTreeMap<Name, u32> {
        [("gpu".parse().unwrap(), count)].into()
    }

    #[test]
    fn a_device_is_not_offered_while_the_host_drives_another_of_its_group() {
        let (root, devices) = host(&[(Some(1), "vfio-pci", true)]);
        let other = root.path().join("sys/bus/pci/devices/1/devices/other");
        std::fs::create_dir_all(&other).unwrap();
        symlink("../drivers/snd_hda_intel", other.join("driver")).unwrap();
        assert!(devices.problems()[0].contains("has a host driver"));
        std::fs::remove_file(other.join("driver")).unwrap();
        assert_eq!(devices.counts(), gpus(1));
    }

    #[test]
    fn only_isolated_devices_that_can_be_reset_are_offered() {
        let (_root, devices) = host(&[
            (Some(1), "vfio-pci", true),
            (Some(1), "vfio-pci", true),
            (None, "vfio-pci", true),
            (Some(2), "nouveau", true),
            (Some(3), "vfio-pci", false),
        ]);
        assert_eq!(devices.counts(), gpus(1));
        let problems = devices.problems();
        assert_eq!(problems.len(), 4);
        for (problem, cause) in problems.iter().zip([
            "its IOMMU group",
            "no IOMMU group",
            "not bound",
            "cannot reset",
        ]) {
            assert!(problem.contains(cause), "{problem}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_starts_get_different_devices() {
        let (_root, devices) = host(&[(Some(1), "vfio-pci", true), (Some(2), "vfio-pci", true)]);
        let first = devices.reserve(&gpus(1)).await.unwrap();
        assert_eq!(
            devices.reserve(&gpus(2)).await.unwrap_err(),
            "2 free `gpu` devices"
        );
        assert_ne!(
            devices.reserve(&gpus(1)).await.unwrap().addresses,
            first.addresses
        );
        drop(first);
        assert_eq!(devices.reserve(&gpus(2)).await.unwrap().addresses.len(), 2);
    }

    #[test]
    fn an_address_cannot_carry_a_path_or_an_option() {
        for text in ["", "../../x", "01:00.0,x=1", "0000:01:00", "000g:01:00.0"] {
            PciAddress::try_from(text.to_owned()).unwrap_err();
        }
        assert_eq!(
            PciAddress::try_from("3B:00.0".to_owned()).unwrap().as_str(),
            "0000:3b:00.0"
        );
    }
}
