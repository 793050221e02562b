//! The network of native machines: a Linux bridge in a private network namespace, in front of the userspace switch.
//!
//! ```text
//!  eth0 ── veth ── bridge ── learned unicast ──► veth of another machine
//!            ▲        └───── everything else ──► TAP ──► the sender's switch port
//!            └────────────── packet socket ◄──────────── the receiver's switch port
//! ```
//!
//! The bridge floods only to the TAP device. So the switch sees broadcasts and the traffic of the gateway and the
//! router, and its services work as they do for QEMU. To apply a link fault or to capture, the bridge forgets the
//! receiver's address.
//!
//! Why unsafe: the ioctl that creates a TAP device.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use anyhow::Context as _;
use nix::libc;
use nix::sched::{CloneFlags, setns, unshare};
use podium_link::netlink::{Netlink, Vxlan};
use podium_link::packet::PacketSocket;
use podium_std_ext::MutexExt as _;
use podium_switch::{MacAddress, PortConfig};
use rustix::event::{PollFd, PollFlags, poll};

use super::on_new_thread;
use crate::links::machine_name;

const MTU: u32 = 1500;
const NAMESPACE: &str = "/proc/thread-self/ns/net";
const TAP: &str = "switch";
/// Frames taken from one source before the others get a turn.
const BURST: usize = 64;

/// The sockets that deliver frames to machines that are on and not paused.
type Outputs = Arc<Mutex<BTreeMap<u16, Arc<PacketSocket>>>>;

#[derive(Debug)]
pub(crate) struct Network {
    /// The `cluster.overlay` to use because the kernel has no WireGuard.
    pub(crate) fallback_overlay: Option<&'static str>,
    namespace: File,
    tap: File,
    bridge: Mutex<Bridge>,
    /// The relay thread exits when the socket closes.
    relay: Mutex<Option<(UnixStream, JoinHandle<()>)>>,
}

#[derive(Debug)]
struct Bridge {
    netlink: Netlink,
    index: u32,
    ports: BTreeMap<u16, Port>,
    outputs: Outputs,
}

#[derive(Debug, Default)]
struct Port {
    veth: Option<(u32, Arc<PacketSocket>)>,
    is_connected: bool,
    through_switch: bool,
}

impl Network {
    pub(super) fn create() -> anyhow::Result<Self> {
        on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace")?;
            // The kernel may lack either feature.
            let _ = fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
            for tables in ["iptables", "ip6tables", "arptables"] {
                let _ = fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"), "0");
            }
            let mut netlink = Netlink::open()?;
            netlink.add_bridge("lan")?;
            let tap = create_tap().context("create a TAP device with /dev/net/tun")?;
            let index = find_link(&mut netlink, "lan")?;
            let tap_index = find_link(&mut netlink, TAP)?;
            netlink.set_bridge(tap_index, Some(index))?;
            netlink.set_up(tap_index, true)?;
            netlink.set_up(index, true)?;
            Ok(Self {
                fallback_overlay: fallback_overlay(&mut netlink),
                namespace: File::open(NAMESPACE)?,
                tap,
                bridge: Mutex::new(Bridge {
                    netlink,
                    index,
                    ports: BTreeMap::new(),
                    outputs: Arc::default(),
                }),
                relay: Mutex::default(),
            })
        })
    }

    /// Returns a path by which other processes can enter the bridge's network namespace.
    pub(crate) fn namespace_path(&self) -> std::path::PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd()).into()
    }

    /// Takes QEMU's place at the ports of a running switch.
    pub(crate) fn start_relay(
        &self,
        ports: impl Iterator<Item = PortConfig>,
    ) -> anyhow::Result<()> {
        let mut from_switch = Vec::new();
        let mut to_switch = BTreeMap::new();
        for port in ports {
            let _ = fs::remove_file(&port.guest_path);
            let input = UnixDatagram::bind(&port.guest_path)?;
            let output = UnixDatagram::unbound()?;
            input.set_nonblocking(true)?;
            output.connect(&port.switch_path)?;
            from_switch.push(input);
            to_switch.insert(port.mac.0, output);
        }
        let outputs = Arc::clone(&self.bridge.lock_unpoisoned().outputs);
        let relay = Relay { tap: self.tap.try_clone()?, from_switch, to_switch, outputs };
        let (owner, stop) = UnixStream::pair()?;
        let thread =
            std::thread::Builder::new().name("relay".to_owned()).spawn(move || relay.run(&stop))?;
        *self.relay.lock_unpoisoned() = Some((owner, thread));
        Ok(())
    }

    /// Moves the calling thread into a new network namespace whose `eth0` is on the bridge.
    pub(super) fn enter(&self, machine: u16) -> anyhow::Result<()> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let machine_namespace = File::open(NAMESPACE)?;
        let mut inside = Netlink::open()?;
        let mut bridge = self.bridge.lock_unpoisoned();
        let name = machine_name(machine);
        bridge.netlink.add_veth(&name, "eth0", machine_namespace.as_fd(), MTU)?;
        let veth = find_link(&mut bridge.netlink, &name)?;
        let eth0 = find_link(&mut inside, "eth0")?;
        inside.mark_as_nic(eth0, MacAddress::of_vm(machine).0)?;
        bridge.netlink.set_up(veth, true)?;
        inside.set_up(eth0, true)?;
        // Otherwise the kernel may take a second to notice the carrier.
        inside.sync_carrier(eth0)?;
        bridge.netlink.sync_carrier(veth)?;
        setns(&self.namespace, CloneFlags::CLONE_NEWNET)?;
        let socket = Arc::new(PacketSocket::open_for_sending(veth)?);
        setns(&machine_namespace, CloneFlags::CLONE_NEWNET)?;
        bridge.update(machine, |port| {
            port.veth = Some((veth, socket));
            port.is_connected = true;
        })
    }

    /// Deletes a machine's veth. The kernel would do so too, but possibly after the next boot has begun.
    pub(super) fn remove(&self, machine: u16) -> anyhow::Result<()> {
        let mut bridge = self.bridge.lock_unpoisoned();
        bridge.outputs.lock_unpoisoned().remove(&machine);
        let veth = bridge.ports.entry(machine).or_default().veth.take();
        Ok(veth.map_or(Ok(()), |(index, _)| bridge.netlink.delete_link(index))?)
    }

    /// A disconnected machine keeps its carrier, but no frame passes.
    pub(super) fn set_connected(&self, machine: u16, connected: bool) -> anyhow::Result<()> {
        self.bridge.lock_unpoisoned().update(machine, |port| port.is_connected = connected)
    }

    /// Chooses whether all frames to a machine pass through the userspace switch.
    pub(crate) fn set_through_switch(&self, machine: u16, enabled: bool) -> anyhow::Result<()> {
        self.bridge.lock_unpoisoned().update(machine, |port| port.through_switch = enabled)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if let Some((owner, thread)) = self.relay.lock_unpoisoned().take() {
            drop(owner);
            let _ = thread.join();
        }
    }
}

impl Bridge {
    fn update(&mut self, machine: u16, change: impl FnOnce(&mut Port)) -> anyhow::Result<()> {
        let port = self.ports.entry(machine).or_default();
        change(port);
        let Some((veth, socket)) = &port.veth else { return Ok(()) };
        if !port.is_connected {
            self.outputs.lock_unpoisoned().remove(&machine);
            return Ok(self.netlink.set_bridge(*veth, None)?);
        }
        self.netlink.set_bridge(*veth, Some(self.index))?;
        self.netlink.restrict_bridge_port(*veth, !port.through_switch)?;
        self.outputs.lock_unpoisoned().insert(machine, Arc::clone(socket));
        Ok(())
    }
}

struct Relay {
    tap: File,
    from_switch: Vec<UnixDatagram>,
    /// By source address.
    to_switch: BTreeMap<[u8; 6], UnixDatagram>,
    outputs: Outputs,
}

impl Relay {
    /// Relays Ethernet frames between the machines and the switch until `stop` is closed. A frame that cannot be sent
    /// is dropped.
    fn run(&self, stop: &UnixStream) {
        let mut buffer = vec![0; 1 << 16];
        let mut fds = vec![PollFd::new(stop, PollFlags::IN), PollFd::new(&self.tap, PollFlags::IN)];
        fds.extend(self.from_switch.iter().map(|socket| PollFd::new(socket, PollFlags::IN)));
        // `fds` has `stop`, the TAP device, and then each machine's switch port. A failed poll is retried.
        while poll(&mut fds, None).is_err() || fds[0].revents().is_empty() {
            for _ in 0..BURST {
                let Ok(length) = (&self.tap).read(&mut buffer) else { break };
                let source_mac = &buffer[6..12];
                if let Some(port) = self.to_switch.get(source_mac) {
                    let _ = port.send(&buffer[..length]);
                }
            }
            let ports = (0..).zip(&self.from_switch).zip(&fds[2..]);
            for ((machine, port), _) in ports.filter(|(_, fd)| !fd.revents().is_empty()) {
                let output = self.outputs.lock_unpoisoned().get(&machine).cloned();
                for _ in 0..BURST {
                    let Ok(length) = port.recv(&mut buffer) else { break };
                    if let Some(output) = &output {
                        let _ = output.send(&buffer[..length]);
                    }
                }
            }
        }
    }
}

/// Without offloads, so the kernel segments frames and completes their checksums.
fn create_tap() -> std::io::Result<File> {
    let tap = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..TAP.len()].copy_from_slice(TAP.as_bytes());
    let flags = (libc::IFF_TAP | libc::IFF_NO_PI) as u16;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel reads and writes one `struct ifreq`, which has the size of `request`.
    nix::errno::Errno::result(unsafe {
        libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr())
    })?;
    rustix::io::ioctl_fionbio(&tap, true)?;
    Ok(tap)
}

/// The probe link stays down, and is destroyed with the namespace.
fn fallback_overlay(netlink: &mut Netlink) -> Option<&'static str> {
    if netlink.add_wireguard("probe", MTU).is_ok() {
        return None;
    }
    let vxlan =
        Vxlan { name: "probe", id: 1, port: 4789, mac: [2, 0, 0, 0, 0, 1], mtu: MTU, ipv6: false };
    Some(if netlink.add_vxlan(&vxlan).is_ok() { "vxlan" } else { "routes" })
}

fn find_link(netlink: &mut Netlink, name: &str) -> anyhow::Result<u32> {
    Ok(netlink.link(name)?.with_context(|| format!("link {name} not found"))?.index)
}
