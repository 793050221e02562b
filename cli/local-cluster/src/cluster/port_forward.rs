//! Ports of the host that lead to a port of the cluster's machines, such as a Service's `nodePort`.

use std::fmt;
use std::net::{SocketAddr, SocketAddrV4};
use std::str::FromStr;

use anyhow::Context as _;

use super::Cluster;

/// `8080:30080`: a port of 127.0.0.1, and the port of every machine to which it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortForward {
    /// On the host.
    pub host: u16,
    /// On the machines.
    pub machine: u16,
}

impl FromStr for PortForward {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let port = |text: &str| text.parse().ok().filter(|port| *port > 0);
        let ports = text
            .split_once(':')
            .and_then(|(host, machine)| Some(Self { host: port(host)?, machine: port(machine)? }));
        ports
            .context("a port of this host, a colon, and a port of the machines, such as 8080:30080")
    }
}

impl fmt::Display for PortForward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.machine)
    }
}

impl Cluster {
    /// Opens a port of 127.0.0.1 that leads to whichever machine answers.
    ///
    /// # Errors
    /// The host's port is taken.
    pub fn forward(&self, ports: PortForward) -> anyhow::Result<SocketAddr> {
        let machines = self.addresses.iter().map(|it| SocketAddrV4::new(*it, ports.machine));
        let opened = self.switch.forward_to_any(ports.host, machines.collect());
        opened.with_context(|| format!("forward {ports}"))
    }
}

#[cfg(test)]
mod tests {
    use super::PortForward;

    #[test]
    fn a_forward_is_two_ports() {
        let forward: PortForward = "8080:30080".parse().expect("two ports");
        assert_eq!(forward, PortForward { host: 8080, machine: 30_080 });
        assert_eq!(forward.to_string(), "8080:30080");
        for bad in ["8080", "0:80", "80:0", "a:b", "8080:70000", "1:2:3"] {
            assert!(bad.parse::<PortForward>().is_err(), "{bad}");
        }
    }
}
