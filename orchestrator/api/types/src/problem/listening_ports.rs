//! The ports on which a pod listens, as its node reports them in a pod condition.

use std::collections::BTreeMap;
use std::fmt;

/// The pod condition whose message is a [`ListeningPorts`].
pub const LISTENING: &str = "podium.dev/Listening";

const NO_PORT: &str = "no port";
const ON_LOOPBACK: &str = " on localhost";
/// The start of the kernel's ephemeral port range. A UDP client's socket there cannot be told from a server's.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Tcp,
    Udp,
}

/// Who can reach a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    Closed,
    LoopbackOnly,
    Open,
}

/// The text form is `53/UDP, 6060/TCP on localhost, 8080/TCP`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListeningPorts(BTreeMap<(u16, Transport), Exposure>);

impl Transport {
    /// Returns `None` for SCTP, whose sockets are not reported.
    #[must_use]
    pub fn parse(protocol: &str) -> Option<Self> {
        match protocol {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            _ => None,
        }
    }

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
        }
    }

    fn reports(self, port: u16) -> bool {
        self == Self::Tcp || port < FIRST_EPHEMERAL_PORT
    }
}

impl ListeningPorts {
    /// Adds a socket. Of several on one port, the most exposed counts.
    pub fn add(&mut self, port: u16, transport: Transport, exposure: Exposure) {
        if transport.reports(port) {
            let recorded = self.0.entry((port, transport)).or_insert(exposure);
            *recorded = exposure.max(*recorded);
        }
    }

    /// Returns `None` for a port that is never reported.
    #[must_use]
    pub fn find(&self, port: u16, transport: Transport) -> Option<Exposure> {
        let exposure = self.0.get(&(port, transport)).copied().unwrap_or(Exposure::Closed);
        transport.reports(port).then_some(exposure)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `None` for a text that this release does not write.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut ports = Self::default();
        if text == NO_PORT {
            return Some(ports);
        }
        for entry in text.split(", ") {
            let (socket, exposure) = match entry.strip_suffix(ON_LOOPBACK) {
                Some(socket) => (socket, Exposure::LoopbackOnly),
                None => (entry, Exposure::Open),
            };
            let (port, protocol) = socket.split_once('/')?;
            ports.add(port.parse().ok()?, Transport::parse(protocol)?, exposure);
        }
        Some(ports)
    }
}

impl fmt::Display for ListeningPorts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return formatter.write_str(NO_PORT);
        }
        let mut separator = "";
        for ((port, transport), exposure) in &self.0 {
            let suffix = if *exposure == Exposure::LoopbackOnly { ON_LOOPBACK } else { "" };
            write!(formatter, "{separator}{port}/{}{suffix}", transport.as_str())?;
            separator = ", ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed_as_they_were_written() {
        let mut ports = ListeningPorts::default();
        assert_eq!(ListeningPorts::parse(&ports.to_string()), Some(ports.clone()));
        ports.add(8080, Transport::Tcp, Exposure::Open);
        ports.add(8080, Transport::Tcp, Exposure::LoopbackOnly);
        ports.add(53, Transport::Udp, Exposure::LoopbackOnly);
        ports.add(40_000, Transport::Udp, Exposure::Open);
        assert_eq!(ports.to_string(), "53/UDP on localhost, 8080/TCP");
        assert_eq!(ListeningPorts::parse(&ports.to_string()), Some(ports.clone()));
        assert_eq!(ports.find(50_051, Transport::Tcp), Some(Exposure::Closed));
        assert_eq!(ports.find(40_000, Transport::Udp), None);
    }
}
