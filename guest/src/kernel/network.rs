//! Configures a network interface with the ioctls of netdevice(7).

use std::ffi::CString;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd as _;

use blixard_guest::calls::Interface;

use super::checked;

/// `struct ifreq`, with an address.
#[derive(Default)]
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; libc::IFNAMSIZ],
    address: Address,
    padding: [u8; 8],
}

/// `struct sockaddr`
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Address {
    family: u16,
    data: [u8; 14],
}

/// `struct rtentry`
#[derive(Default)]
#[repr(C)]
struct Route {
    hash: u64,
    destination: Address,
    gateway: Address,
    mask: Address,
    flags: u16,
    unused: [u64; 3],
    /// The address of a C string.
    device: usize,
    limits: [u64; 3],
}

const _: () = assert!(size_of::<InterfaceRequest>() == size_of::<libc::ifreq>());
const _: () = assert!(size_of::<Route>() == size_of::<libc::rtentry>());
const _: () =
    assert!(std::mem::offset_of!(Route, device) == std::mem::offset_of!(libc::rtentry, rt_dev));

/// Replaces the device's MAC and IPv4 address, which removes its routes, and adds the default route.
pub(crate) fn configure(device: &str, interface: &Interface) -> io::Result<()> {
    let (socket, name) = (
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        CString::new(device)?,
    );
    for (command, address) in [
        (
            libc::SIOCSIFHWADDR,
            Address::new(libc::ARPHRD_ETHER, 0, &interface.mac),
        ),
        (libc::SIOCSIFADDR, interface.address.into()),
        (libc::SIOCSIFNETMASK, interface.netmask.into()),
    ] {
        let mut request = InterfaceRequest {
            address,
            ..InterfaceRequest::default()
        };
        request
            .name
            .iter_mut()
            .zip(device.bytes())
            .for_each(|(to, byte)| *to = byte);
        // SAFETY: the descriptor is open, and these commands read one `ifreq`.
        checked(unsafe {
            libc::ioctl(socket.as_raw_fd(), command as libc::Ioctl, &raw mut request)
        })?;
    }
    let mut route = Route {
        destination: Ipv4Addr::UNSPECIFIED.into(),
        gateway: interface.gateway.into(),
        mask: Ipv4Addr::UNSPECIFIED.into(),
        flags: libc::RTF_UP | libc::RTF_GATEWAY,
        device: name.as_ptr().expose_provenance(),
        ..Route::default()
    };
    // SAFETY: the descriptor is open. The command reads one `rtentry` and the device's name, which outlives the call.
    match checked(unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCADDRT as libc::Ioctl,
            &raw mut route,
        )
    }) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        added => added,
    }
}

impl Address {
    fn new(family: u16, at: usize, bytes: &[u8]) -> Self {
        let mut data = [0; 14];
        data[at..at + bytes.len()].copy_from_slice(bytes);
        Self { family, data }
    }
}

impl From<Ipv4Addr> for Address {
    /// The port comes first.
    fn from(address: Ipv4Addr) -> Self {
        Self::new(
            rustix::net::AddressFamily::INET.as_raw(),
            2,
            &address.octets(),
        )
    }
}
