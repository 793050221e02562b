//! Port forwarding from the host into the cluster's network: to a node port, a host port or a LoadBalancer's address.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::str::FromStr;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::links::{machine_name, parse_machine};

/// A port mapping from 127.0.0.1: `HOST_PORT:[MACHINE|ADDRESS:]PORT[/udp]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortForward {
    /// 0 stands for any free port.
    pub host: u16,
    pub target: Target,
    pub port: u16,
    pub is_udp: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    AnyMachine,
    Machine(u16),
    Address(Ipv4Addr),
}

impl FromStr for PortForward {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let parse = || {
            let text = text.to_ascii_lowercase();
            let (ports, is_udp) = match text.split_once('/') {
                None => (text.as_str(), false),
                Some((ports, protocol @ ("tcp" | "udp"))) => (ports, protocol == "udp"),
                Some(_) => return None,
            };
            let (host, target, port) = match ports.split(':').collect::<Vec<_>>()[..] {
                [host, port] => (host, Target::AnyMachine, port),
                [host, target, port] => {
                    let address = target.parse().ok().map(Target::Address);
                    (
                        host,
                        address.or_else(|| {
                            parse_machine(target)
                                .ok()
                                .filter(|_| target.starts_with('n'))
                                .map(Target::Machine)
                        })?,
                        port,
                    )
                }
                _ => return None,
            };
            Some(Self {
                host: host.parse().ok()?,
                target,
                port: port.parse().ok().filter(|port| *port > 0)?,
                is_udp,
            })
        };
        parse().context("expected HOST_PORT:[MACHINE|ADDRESS:]PORT[/udp], such as 8080:30080 or 0:10.77.0.2:53/udp")
    }
}

impl fmt::Display for PortForward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.host)?;
        match self.target {
            Target::AnyMachine => {}
            Target::Machine(index) => write!(f, "{}:", machine_name(index))?,
            Target::Address(address) => write!(f, "{address}:")?,
        }
        write!(f, "{}{}", self.port, if self.is_udp { "/udp" } else { "" })
    }
}

impl Cluster {
    /// Listens on 127.0.0.1, and returns that address. Fails if the host port is in use.
    pub fn forward(&self, ports: PortForward) -> anyhow::Result<SocketAddr> {
        let addresses = match ports.target {
            Target::AnyMachine => self.addresses.clone(),
            Target::Machine(index) => {
                let address = self.addresses.get(usize::from(index));
                vec![*address.with_context(|| {
                    format!("forward {ports}: there is no {}", machine_name(index))
                })?]
            }
            Target::Address(address) => {
                anyhow::ensure!(
                    address.octets()[..2] == super::GATEWAY.octets()[..2],
                    "forward {ports}: only the addresses in 10.77.0.0/16 can be reached, such as a LoadBalancer's; a cluster IP needs `kubectl port-forward service/SERVICE HOST_PORT:PORT -n NAMESPACE`"
                );
                vec![address]
            }
        };
        let guests =
            addresses.into_iter().map(|address| SocketAddrV4::new(address, ports.port)).collect();
        let opened = if ports.is_udp {
            self.switch.forward_udp(ports.host, guests)
        } else {
            self.switch.forward_to_any(ports.host, guests)
        };
        opened.with_context(|| format!("forward {ports}"))
    }
}

#[cfg(test)]
mod tests {
    use super::{PortForward, Target};

    #[test]
    fn port_forward_has_two_ports_and_an_optional_target_and_protocol() {
        let forward: PortForward = "8080:30080".parse().expect("two ports");
        assert_eq!(
            forward,
            PortForward { host: 8080, target: Target::AnyMachine, port: 30_080, is_udp: false }
        );
        for text in ["8080:30080", "0:80", "53:n2:53/udp", "0:10.77.0.2:443"] {
            assert_eq!(text.parse::<PortForward>().expect(text).to_string(), text);
        }
        for bad in ["8080", "80:0", "a:b", "8080:70000", "1:2:3", "1:2/sctp"] {
            assert!(bad.parse::<PortForward>().is_err(), "{bad}");
        }
    }
}
