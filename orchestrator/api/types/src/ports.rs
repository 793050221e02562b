//! The ports that a machine's own services use.

pub const API: u16 = 6443;
pub const KUBELET: u16 = 10_250;

/// Whether traffic to this port of a machine must not be redirected. That could cut the machine off, so that even the
/// correction would not reach it.
#[must_use]
pub fn is_reserved(protocol: &str, port: i32) -> bool {
    match protocol {
        // The API, peers, maintenance mode, network boot, backup copies and the kubelet API.
        "TCP" => (API.into()..=6447).contains(&port) || port == i32::from(KUBELET),
        // The DHCP client, VXLAN, peers and WireGuard.
        "UDP" => [68, 4789, 6444, 51_820].contains(&port),
        _ => false,
    }
}
