//! Counters of packets dropped by the NetworkPolicy filter. The kernel keeps them in two bounded nftables sets, which
//! are read on demand.

use std::net::IpAddr;
use std::time::Duration;

use super::matches::{AddressField, Chain, Match, address_type, table_of};
use crate::nft::expression::Operator::{Equal, NotEqual};
use crate::nft::expression::{Header, Register, Verdict};
use crate::nft::failed;
use crate::nft::message::{self, Kind, attribute, attributes};
use crate::nft::socket::NftSocket;
use crate::nft::transaction::{DataType, Transaction, data_type};
use crate::{DataplaneError, Family, Protocol};

/// The set of counters keyed by source, destination, protocol, port and reason.
pub(super) const RECENT: &str = "dropped";
/// The set of counters keyed by drop reason.
pub(super) const TOTALS: &str = "totals";

/// The capacity of the set of recent drops: a few hundred kilobytes of kernel memory. Drops that do not fit still count
/// in the totals.
const RECENT_MAX: u32 = 1024;
/// The retention of recent drops: long enough for a user to notice a hang and investigate.
const RETENTION: Duration = Duration::from_secs(600);
/// The garbage collection interval of the set. The kernel's default is one second.
const SWEEP_MILLISECONDS: u32 = 60_000;

/// The reason for a packet drop. The values are stored in the kernel and outlive the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    /// No ingress policy of the server allows the connection.
    Ingress = 0,
    /// No egress policy of the client allows the connection.
    Egress = 1,
    /// The address belongs to no known pod.
    Closed = 2,
    /// The source address does not belong to the pod whose interface sent the packet.
    Source = 3,
    /// An external host sent the packet to a pod IP or cluster IP.
    Stranger = 4,
    /// A host that is not a node sent the packet to the tunnel port.
    Tunnel = 5,
    /// The destination was a cloud metadata service.
    Metadata = 6,
    /// The destination was a node's port for volume replicas or for a shared volume.
    Copies = 7,
}

impl DropReason {
    /// All reasons in numeric order.
    pub const ALL: [Self; 8] = [
        Self::Ingress,
        Self::Egress,
        Self::Closed,
        Self::Source,
        Self::Stranger,
        Self::Tunnel,
        Self::Metadata,
        Self::Copies,
    ];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.chain().trim_start_matches("drop-")
    }

    fn chain(self) -> &'static str {
        match self {
            Self::Ingress => "drop-ingress",
            Self::Egress => "drop-egress",
            Self::Closed => "drop-closed",
            Self::Source => "drop-source",
            Self::Stranger => "drop-stranger",
            Self::Tunnel => "drop-tunnel",
            Self::Copies => "drop-copies",
            Self::Metadata => "drop-metadata",
        }
    }

    /// Counts a packet and drops it.
    pub(super) fn verdict(self) -> Verdict<'static> {
        Verdict::Goto(self.chain())
    }

    fn key(self) -> [u8; 4] {
        (self as u32).to_ne_bytes()
    }

    fn from_key(key: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.key() == key)
    }
}

/// Dropped packets with the same addresses, protocol, port and reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedFlow {
    pub source: IpAddr,
    /// The destination after Service DNAT.
    pub destination: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// The destination port, or 0 for a protocol without ports.
    pub port: u16,
    pub reason: DropReason,
    pub packets: u64,
    /// The time since the last drop.
    pub ago: Duration,
}

/// The packet drop statistics of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drops {
    /// Drops in the last ten minutes, newest first.
    pub recent: Vec<DroppedFlow>,
    /// The number of dropped packets for each reason since the machine booted.
    pub totals: [(DropReason, u64); DropReason::ALL.len()],
}

/// Reads the drop statistics of the calling thread's network namespace. Blocks briefly.
pub fn drops() -> Result<Drops, DataplaneError> {
    let socket = NftSocket::open().map_err(failed("connect"))?;
    let mut drops = Drops { recent: Vec::new(), totals: DropReason::ALL.map(|reason| (reason, 0)) };
    for family in [Family::V4, Family::V6] {
        let recent = read_counters(&socket, family, RECENT)?;
        drops.recent.extend(recent.iter().filter_map(|counter| counter.to_dropped_flow(family)));
        for counter in read_counters(&socket, family, TOTALS)? {
            let total = drops.totals.iter_mut().find(|(reason, _)| counter.key == reason.key());
            if let Some((_, packets)) = total {
                *packets += counter.packets;
            }
        }
    }
    drops.recent.sort_by_key(|dropped| dropped.ago);
    Ok(drops)
}

/// An element with a counter.
struct CounterElement {
    key: Vec<u8>,
    packets: u64,
    /// The time until the element expires.
    expires_in: Duration,
}

impl CounterElement {
    fn parse(element: &[u8]) -> Option<Self> {
        let number = |bytes: &[u8]| bytes.first_chunk().copied().map(u64::from_be_bytes);
        let counter = attribute(attribute(element, 7)?, 2)?;
        Some(Self {
            key: attribute(attribute(element, 1)?, 1)?.to_vec(),
            packets: number(attribute(counter, 2)?)?,
            expires_in: Duration::from_millis(attribute(element, 5).and_then(number).unwrap_or(0)),
        })
    }

    /// Decodes a key of [`RECENT`]: two addresses, then the protocol, port and reason in four bytes each.
    fn to_dropped_flow(&self, family: Family) -> Option<DroppedFlow> {
        let address_bytes = usize::from(family.bits() / 8);
        let rest: &[u8; 12] = self.key.get(2 * address_bytes..)?.first_chunk()?;
        Some(DroppedFlow {
            source: family.address(&self.key)?,
            destination: family.address(self.key.get(address_bytes..)?)?,
            protocol: rest[0],
            port: u16::from_be_bytes([rest[4], rest[5]]),
            reason: DropReason::from_key(&rest[8..])?,
            packets: self.packets,
            ago: RETENTION.saturating_sub(self.expires_in),
        })
    }
}

/// Dumps the elements of a counter set. The attributes are those of `nft_set_elem_list_attributes`: 1 table, 2 set, 3
/// elements.
fn read_counters(
    socket: &NftSocket,
    family: Family,
    set: &str,
) -> Result<Vec<CounterElement>, DataplaneError> {
    let table = table_of(family);
    let request = message::dump(table.family, Kind::GetElement, |request| {
        request.string(1, table.name).string(2, set);
    });
    let messages = socket.dump(&request).map_err(failed("read packet drop counters"))?;
    let lists = messages.iter().filter_map(|message| attribute(message, 3));
    Ok(lists
        .flat_map(attributes)
        .filter_map(|(_, element)| CounterElement::parse(element))
        .collect())
}

/// Creates the two counter sets if missing, and a chain for each drop reason.
pub(super) fn write(change: &mut Transaction, family: Family) {
    const TIMEOUT: u32 = 0x10;
    const DYNAMIC: u32 = 0x20;
    let address = address_type(family);
    let parts = [address.id, address.id, data_type::PROTOCOL, data_type::PORT, data_type::MARK];
    let flow = DataType { id: data_type::joined(&parts), bytes: 2 * address.bytes + 12 };
    for (name, flags, key) in [(RECENT, DYNAMIC | TIMEOUT, flow), (TOTALS, DYNAMIC, DataType::MARK)]
    {
        // `nft_set_attributes`: 1 table, 2 name, 3 flags, 4 key type, 5 key length, 9 description (1 size), 10 ID, 12
        // garbage collection interval.
        change.batch.create(Kind::NewSet, |set| {
            set.string(1, table_of(family).name).string(2, name).number(3, flags);
            set.number(4, key.id).number(5, key.bytes).number(10, 1).nest(9, |description| {
                description.number(1, RECENT_MAX);
            });
            if flags & TIMEOUT != 0 {
                set.number(12, SWEEP_MILLISECONDS);
            }
        });
    }
    let with_ports = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(Protocol::number);
    for reason in DropReason::ALL {
        change.chain(reason.chain());
        let mut chain = Chain { change: &mut *change, family, name: reason.chain() };
        // Record the flow: with its destination port if the protocol has ports, and otherwise without.
        for protocol in with_ports {
            chain.rule(|rule| record(rule.transport_protocol(Equal, protocol), reason, true));
        }
        chain.rule(|rule| {
            for protocol in with_ports {
                rule.transport_protocol(NotEqual, protocol);
            }
            record(rule, reason, false);
        });
        chain.rule(|rule| {
            rule.expressions.constant(Register(0), &reason.key());
            count(rule, TOTALS, None);
        });
        // Drop in a separate rule, because the rules above stop when a set is full.
        chain.otherwise(Verdict::Drop);
    }
}

/// Counts the packet in [`RECENT`].
fn record(rule: &mut Match<'_, '_>, reason: DropReason, has_port: bool) {
    let words = rule.address_registers();
    let [protocol, port, reason_register] = [0, 1, 2].map(|offset| Register(2 * words + offset));
    rule.load(AddressField::Source, Register(0)).load(AddressField::Destination, Register(words));
    rule.expressions.protocol(protocol).constant(reason_register, &reason.key());
    if has_port {
        rule.expressions.payload(port, Header::Transport, 2, 2);
    } else {
        rule.expressions.constant(port, &[0; 4]);
    }
    count(rule, RECENT, Some(RETENTION));
}

/// Counts the packet under the key that is in the first registers.
fn count(rule: &mut Match<'_, '_>, set: &str, retention: Option<Duration>) {
    const UPDATE: u32 = 1;
    rule.expressions.push("dynset", |attributes| {
        attributes.string(1, set).number(3, UPDATE).number(4, Register(0).number());
        if let Some(retention) = retention {
            attributes.bytes(6, &(retention.as_secs() * 1000).to_be_bytes());
        }
        attributes.nest(7, |expression| {
            expression.string(1, "counter").nest(2, |_| {});
        });
    });
}
