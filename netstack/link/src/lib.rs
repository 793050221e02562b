//! Links, addresses, routes and DHCP, synchronously.
//!
//! - [`netlink`]: a blocking rtnetlink client for what a small OS needs: links, addresses, routes.
//! - [`dhcp`]: a DHCPv4 client whose decisions are pure: messages and time in, messages and configuration out.
//! - [`routes`]: the kernel's routes for what a network says, also for a router outside of the own network.
//! - [`packet`]: whole Ethernet frames on a link that has no address yet.
//! - [`pxe`] and [`tftp`]: what a server says to firmware that boots over the network.
//! - [`sntp`]: asking time servers, and judging their answers.
//!
//! No thread and no asynchronous runtime: PID 1's network child drives all of it from one loop. The pods' data path
//! (bridges, overlays, nftables) is elsewhere; the client may be used there too, inside any namespace.

mod cidr;
pub mod dhcp;
pub mod netlink;
pub mod packet;
pub mod pxe;
pub mod routes;
pub mod sntp;
pub mod tftp;

pub use cidr::{Cidr, CidrError};
