//! Gives a fork its own host name and address. It starts no process, because the fork's first command waits for it.

use std::fs;
use std::io;
use std::net::Ipv4Addr;

use blixard_guest::calls::Interface;

use crate::kernel::network;

/// Every guest without a named network has this address.
const USER_MODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
/// The init script of `base` marks the line that has the guest's own address.
const MARK: &str = " # blixard";

/// It can be repeated.
pub(super) fn set(hostname: &str, interface: Option<Interface>) -> io::Result<()> {
    let old = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    rustix::system::sethostname(hostname.as_bytes())?;
    // These files may be missing or read-only.
    if let Ok(hosts) = fs::read_to_string("/etc/hosts") {
        let address = interface.map_or(USER_MODE_ADDRESS, |it| it.address);
        fs::write("/etc/hosts", renamed(&hosts, &old, hostname, address)).ok();
    }
    if fs::exists("/etc/hostname").unwrap_or(false) {
        fs::write("/etc/hostname", format!("{hostname}\n")).ok();
    }
    interface.map_or(Ok(()), |it| network::configure(&device()?, &it))
}

fn renamed(hosts: &str, old: &str, new: &str, address: Ipv4Addr) -> String {
    let rename = |line: &str| {
        if line.trim_end().ends_with(&format!(" {old}{MARK}")) {
            return format!("{address} {new}{MARK}\n");
        }
        let words = line.split_inclusive(char::is_whitespace).enumerate();
        String::from_iter(words.map(|(at, word)| {
            match at > 0 && !old.is_empty() && word.trim_end() == old {
                true => word.replacen(old, new, 1),
                false => word.to_owned(),
            }
        }))
    };
    hosts.split_inclusive('\n').map(rename).collect()
}

fn device() -> io::Result<String> {
    let cards = fs::read_dir("/sys/bus/virtio/drivers/virtio_net")?.flatten();
    let names = cards
        .flat_map(|it| fs::read_dir(it.path().join("net")))
        .flatten()
        .flatten();
    let name = names.flat_map(|it| it.file_name().into_string()).max();
    name.ok_or_else(|| io::Error::other("the guest has no virtio network card"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_and_the_marked_address_change() {
        let hosts =
            "127.0.0.1\tlocalhost web\n10.0.2.15 web # blixard\n10.1.0.9 webmail web.example";
        assert_eq!(
            renamed(hosts, "web", "copy", Ipv4Addr::new(10, 1, 0, 3)),
            "127.0.0.1\tlocalhost copy\n10.1.0.3 copy # blixard\n10.1.0.9 webmail web.example"
        );
    }
}
