//! Synchronous host networking, covering the roles of iproute2 and of DHCP and SNTP clients.
//!
//! - [`netlink`]: a blocking rtnetlink client for links, addresses and routes.
//! - [`dhcp`]: an I/O-free DHCPv4 client.
//! - [`ethtool`]: the offload features of an interface.
//! - [`routes`]: kernel routes for static or DHCP routes, including gateways outside the subnet.
//! - [`packet`]: raw Ethernet frames on an interface without an address.
//! - [`pxe`] and [`tftp`]: the server side of network boot.
//! - [`sntp`]: time server queries and source selection.
//!
//! The crate uses no threads or async runtime: PID 1's network child drives it from one loop. The pod dataplane is a
//! separate crate, which uses the netlink client in any namespace.

#[cfg(target_os = "linux")]
pub mod capture;
pub mod dhcp;
#[cfg(target_os = "linux")]
pub mod ethtool;
#[cfg_attr(not(target_os = "linux"), path = "netlink/types.rs")]
pub mod netlink;
#[cfg(target_os = "linux")]
pub mod packet;
pub mod pxe;
pub mod routes;
pub mod sntp;
pub mod tftp;

pub use podium_std_ext::cidr::{Cidr, CidrError};

/// The name prefix of the veths that lead to the NFS servers of shared volumes.
pub const NFS_LINK_PREFIX: &str = "podium-nfs";
/// The address inside the network namespace in which a node mounts shared volumes.
pub const NFS_MOUNTS_ADDRESS: std::net::Ipv4Addr = std::net::Ipv4Addr::new(169, 254, 239, 253);
