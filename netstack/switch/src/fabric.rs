//! I/O-free learning Ethernet switch with fault injection, comparable to a Linux bridge with netem. [`link`] applies
//! the faults.
//!
//! Each directed pair of ports is a separate link, for unicast and flooded frames alike, which allows partial
//! partitions: A reaches B and B reaches C, but A does not reach C. The [`Router`] has no port, so a routed frame also
//! uses the link between its source and destination.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::MacAddress;
use crate::router::{Output, Router};

mod link;

use link::Link;
pub use link::LinkCondition;

/// A port of the switch. The gateway is a port like any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId(pub usize);

/// A frame that leaves the switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The ingress port; for the router's own frames, the egress port.
    pub from: PortId,
    /// The egress port.
    pub to: PortId,
    /// The frame, starting at the destination MAC address.
    pub frame: Vec<u8>,
}

/// The MAC table limit, which guards against a VM that floods addresses.
const ADDRESSES_MAX: usize = 4096;

/// A learning Ethernet switch with link conditions.
#[derive(Debug)]
pub struct Fabric {
    ports: usize,
    seed: u64,
    learned: BTreeMap<MacAddress, PortId>,
    links: BTreeMap<(PortId, PortId), Link>,
    /// Delayed frames, by due time and then by sequence number.
    delayed: BTreeMap<(Duration, u64), Delivery>,
    sequence: u64,
    router: Option<Router>,
}

impl Fabric {
    /// Creates a switch with healthy links. `seed` makes random faults reproducible.
    #[must_use]
    pub fn new(ports: usize, seed: u64) -> Self {
        Self {
            ports,
            seed,
            learned: BTreeMap::new(),
            links: BTreeMap::new(),
            delayed: BTreeMap::new(),
            sequence: 0,
            router: None,
        }
    }

    /// Adds a router between the ports' subnets.
    #[must_use]
    pub fn with(self, router: Option<Router>) -> Self {
        Self { router, ..self }
    }

    /// Sets the faults of one directed link. Cutting it also drops its delayed frames.
    pub fn set_condition(&mut self, from: PortId, to: PortId, condition: LinkCondition) {
        // Keep a healed link, so that its random sequence continues.
        let seed = self.seed;
        self.links.entry((from, to)).or_insert_with(|| Link::new(seed, from, to)).condition =
            condition;
        if condition.cut {
            self.delayed.retain(|_, delayed| (delayed.from, delayed.to) != (from, to));
        }
    }

    /// Switches a frame from port `from` and appends immediate deliveries to `out`. Drops malformed frames.
    pub fn receive(&mut self, now: Duration, from: PortId, frame: &[u8], out: &mut Vec<Delivery>) {
        let Some((destination, source)) = parse_addresses(frame) else { return };
        let has_room = self.learned.contains_key(&source) || self.learned.len() < ADDRESSES_MAX;
        if has_room && !is_group(source) {
            self.learned.insert(source, from);
        }
        let routed = self.router.as_mut().map(|router| router.receive(now, from, frame));
        for output in routed.unwrap_or_default() {
            match output {
                Output::Own(to, frame) => out.push(Delivery { from: to, to, frame }),
                Output::Passed(to, frame) => self.send_over_link(now, from, to, &frame, out),
            }
        }
        // Send to the learned port, and flood group and unknown destinations.
        let learned_port =
            if is_group(destination) { None } else { self.learned.get(&destination) };
        let ports = match learned_port {
            Some(to) => to.0..to.0 + 1,
            None if destination == Router::MAC => return,
            None => 0..self.ports,
        };
        for to in ports.map(PortId).filter(|to| *to != from) {
            if self.router.as_ref().is_none_or(|router| router.shares_segment(from, to, frame)) {
                self.send_over_link(now, from, to, frame, out);
            }
        }
    }

    /// Appends due router advertisements and delayed frames to `out`, earliest first.
    pub fn release(&mut self, now: Duration, out: &mut Vec<Delivery>) {
        let advertised = self.router.iter_mut().flat_map(|router| router.advertise(now));
        out.extend(advertised.map(|(to, frame)| Delivery { from: to, to, frame }));
        while let Some(entry) = self.delayed.first_entry() {
            if entry.key().0 > now {
                break;
            }
            out.push(entry.remove());
        }
    }

    /// The next time at which [`Fabric::release`] is due.
    #[must_use]
    pub fn next_release(&self) -> Option<Duration> {
        let delayed = self.delayed.first_key_value().map(|((due, _), _)| *due);
        delayed.into_iter().chain(self.router.as_ref().and_then(Router::next_advertisement)).min()
    }

    fn send_over_link(
        &mut self,
        now: Duration,
        from: PortId,
        to: PortId,
        frame: &[u8],
        out: &mut Vec<Delivery>,
    ) {
        let copies = match self.links.get_mut(&(from, to)) {
            Some(link) => link.copies(frame),
            None => [Some(Duration::ZERO), None],
        };
        for delay in copies.into_iter().flatten() {
            let delivery = Delivery { from, to, frame: frame.to_vec() };
            if delay.is_zero() {
                out.push(delivery);
            } else {
                self.sequence += 1;
                self.delayed.insert((now + delay, self.sequence), delivery);
            }
        }
    }
}

/// Returns the destination and the source of a frame that has a complete header.
fn parse_addresses(frame: &[u8]) -> Option<(MacAddress, MacAddress)> {
    let destination = frame.get(0..6)?.try_into().ok()?;
    let source = frame.get(6..12)?.try_into().ok()?;
    frame.get(12..14)?;
    Some((MacAddress(destination), MacAddress(source)))
}

/// Broadcast and multicast addresses have the lowest bit of the first byte set (IEEE 802.3, 3.2.3).
fn is_group(address: MacAddress) -> bool {
    address.0[0] & 1 == 1
}

#[cfg(test)]
mod tests;
