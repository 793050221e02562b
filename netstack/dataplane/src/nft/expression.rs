//! Encoding of nftables rule expressions, which read and write registers.
//!
//! Registers use the kernel's 32-bit numbering: [`Register(0)`](Register) is `NFT_REG32_00`. A value longer than four
//! bytes continues in the following registers.

use std::time::Duration;

use super::message::{Attributes, FAMILY_IPV6};

/// The kernel's conntrack constants.
pub(crate) mod ct {
    // `nft_ct_keys`.
    pub(crate) const STATE: u32 = 0;
    pub(crate) const DIRECTION: u32 = 1;
    pub(crate) const STATUS: u32 = 2;
    pub(crate) const MARK: u32 = 3;
    pub(crate) const PROTOCOL: u32 = 10;
    pub(crate) const PROTO_SRC: u32 = 11;
    pub(crate) const PROTO_DST: u32 = 12;
    pub(crate) const SRC_IP: u32 = 19;
    pub(crate) const DST_IP: u32 = 20;
    pub(crate) const SRC_IP6: u32 = 21;
    pub(crate) const DST_IP6: u32 = 22;

    // `ip_conntrack_dir`. The original direction is that of a connection's first packet.
    pub(crate) const ORIGINAL: u8 = 0;
    pub(crate) const REPLY: u8 = 1;

    // `ip_conntrack_status`.
    pub(crate) const ASSURED: u32 = 1 << 2;
    pub(crate) const CONFIRMED: u32 = 1 << 3;
    pub(crate) const SOURCE_NAT: u32 = 1 << 4;
    pub(crate) const DESTINATION_NAT: u32 = 1 << 5;
}

/// A 32-bit register.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Register(pub(crate) u32);

impl Register {
    /// The kernel's number for this register; `NFT_REG32_00` is 8.
    pub(crate) fn number(self) -> u32 {
        8 + self.0
    }
}

/// The operator of a comparison, numbered as in `nft_cmp_ops`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operator {
    Equal = 0,
    NotEqual = 1,
}

/// The header from which a payload offset is counted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Header {
    /// The IP header.
    Network = 1,
    /// The TCP, UDP or SCTP header.
    Transport = 2,
}

/// An nftables verdict.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict<'a> {
    Accept,
    Drop,
    /// Returns to the calling chain.
    Return,
    /// Evaluates another chain, then continues in this one.
    Jump(&'a str),
    /// Continues in another chain without returning.
    Goto(&'a str),
}

impl Verdict<'_> {
    /// Encodes the verdict as the data of a rule or map element.
    pub(crate) fn write(self, data: &mut Attributes) {
        let (code, chain): (i32, _) = match self {
            Self::Accept => (1, None),
            Self::Drop => (0, None),
            Self::Return => (-5, None),
            Self::Jump(chain) => (-3, Some(chain)),
            Self::Goto(chain) => (-4, Some(chain)),
        };
        data.nest(2, |verdict| {
            verdict.bytes(1, &code.to_be_bytes());
            if let Some(chain) = chain {
                verdict.string(2, chain);
            }
        });
    }
}

/// A builder for a rule's expression list.
#[derive(Debug)]
pub(crate) struct Expressions<'a>(pub(crate) &'a mut Attributes);

const LIST_ELEMENT: u16 = 1;

impl Expressions<'_> {
    /// Appends an expression by its kernel name.
    pub(crate) fn push(&mut self, name: &str, fill: impl FnOnce(&mut Attributes)) -> &mut Self {
        self.0.nest(LIST_ELEMENT, |expression| {
            expression.string(1, name).nest(2, fill);
        });
        self
    }

    /// Loads packet bytes into a register.
    pub(crate) fn payload(
        &mut self,
        to: Register,
        header: Header,
        offset: u32,
        length: u32,
    ) -> &mut Self {
        self.push("payload", |attributes| {
            attributes
                .number(1, to.number())
                .number(2, header as u32)
                .number(3, offset)
                .number(4, length);
        })
    }

    /// Overwrites the port at `offset` of the transport header, and updates the checksum at `checksum_offset`. The
    /// attributes are those of `nft_payload_attributes`: 5 source register, 2 base, 3 offset, 4 length, 6 checksum
    /// type, 7 checksum offset.
    pub(crate) fn set_port(
        &mut self,
        from: Register,
        offset: u32,
        checksum_offset: Option<u32>,
    ) -> &mut Self {
        const CHECKSUM_INET: u32 = 1;
        self.push("payload", |attributes| {
            attributes
                .number(5, from.number())
                .number(2, Header::Transport as u32)
                .number(3, offset)
                .number(4, 2);
            if let Some(checksum_offset) = checksum_offset {
                attributes.number(6, CHECKSUM_INET).number(7, checksum_offset);
            }
        })
    }

    /// Loads the transport protocol number into a register.
    pub(crate) fn protocol(&mut self, to: Register) -> &mut Self {
        const META_L4PROTO: u32 = 16;
        self.meta(to, META_L4PROTO)
    }

    /// Loads packet metadata (`nft_meta_keys`) into a register.
    pub(crate) fn meta(&mut self, to: Register, key: u32) -> &mut Self {
        self.push("meta", |attributes| {
            attributes.number(1, to.number()).number(2, key);
        })
    }

    /// Loads a conntrack value (`nft_ct_keys`) into a register. Stops the rule if the packet has no entry.
    pub(crate) fn connection(
        &mut self,
        to: Register,
        key: u32,
        direction: Option<u8>,
    ) -> &mut Self {
        self.push("ct", |attributes| {
            attributes.number(1, to.number()).number(2, key);
            if let Some(direction) = direction {
                attributes.bytes(3, &[direction]);
            }
        })
    }

    /// Matches connections that have a status bit, or that lack it if `is_set` is false. Overwrites the register.
    pub(crate) fn has_status(&mut self, register: Register, bit: u32, is_set: bool) -> &mut Self {
        self.connection(register, ct::STATUS, None);
        let to_zero = if is_set { Operator::NotEqual } else { Operator::Equal };
        // The conntrack status is in host byte order.
        self.mask(register, &bit.to_ne_bytes()).compare(register, to_zero, &[0; 4])
    }

    /// Matches connections that underwent DNAT. Overwrites the register.
    pub(crate) fn redirected(&mut self, register: Register) -> &mut Self {
        self.has_status(register, ct::DESTINATION_NAT, true)
    }

    /// Matches packets that travel in this direction of their connection. Overwrites the register.
    pub(crate) fn in_direction(&mut self, register: Register, direction: u8) -> &mut Self {
        self.connection(register, ct::DIRECTION, None).compare(
            register,
            Operator::Equal,
            &[direction],
        )
    }

    /// Sets bits of the packet mark. Overwrites the register.
    pub(crate) fn set_mark_bits(&mut self, register: Register, bits: u32) -> &mut Self {
        const META_MARK: u32 = 3;
        self.meta(register, META_MARK).bitwise(
            register,
            &(!bits).to_ne_bytes(),
            &bits.to_ne_bytes(),
        );
        self.push("meta", |attributes| {
            attributes.number(2, META_MARK).number(3, register.number());
        })
    }

    /// Overwrites the source address without conntrack, and updates the checksums.
    pub(crate) fn set_source(&mut self, family: u8, from: Register) -> &mut Self {
        const CHECKSUM_INET: u32 = 1;
        const IPV4_CHECKSUM_OFFSET: u32 = 10;
        const PSEUDO_HEADER: u32 = 1;
        let (offset, length) = if family == FAMILY_IPV6 { (8, 16) } else { (12, 4) };
        self.push("payload", |attributes| {
            attributes.number(5, from.number()).number(2, Header::Network as u32);
            attributes.number(3, offset).number(4, length).number(8, PSEUDO_HEADER);
            if family != FAMILY_IPV6 {
                attributes.number(6, CHECKSUM_INET).number(7, IPV4_CHECKSUM_OFFSET);
            }
        })
    }

    /// Matches if the register starts with `value`; negated by [`Operator::NotEqual`].
    pub(crate) fn compare(
        &mut self,
        register: Register,
        operator: Operator,
        value: &[u8],
    ) -> &mut Self {
        self.push("cmp", |attributes| {
            attributes.number(1, register.number()).number(2, operator as u32).data(3, value);
        })
    }

    /// Keeps only the bits of `mask` in a register.
    pub(crate) fn mask(&mut self, register: Register, mask: &[u8]) -> &mut Self {
        self.bitwise(register, mask, &vec![0; mask.len()])
    }

    /// Replaces a register's value with `(value & mask) ^ xor`.
    fn bitwise(&mut self, register: Register, mask: &[u8], xor: &[u8]) -> &mut Self {
        let bytes = u32::try_from(mask.len()).unwrap_or(u32::MAX);
        self.push("bitwise", |attributes| {
            attributes.number(1, register.number()).number(2, register.number()).number(3, bytes);
            attributes.data(4, mask).data(5, xor);
        })
    }

    /// Matches if the set contains the key.
    pub(crate) fn in_set(&mut self, set: &str, key: Register) -> &mut Self {
        self.push("lookup", |attributes| {
            attributes.string(1, set).number(2, key.number());
        })
    }

    /// Matches if the set does not contain the key.
    pub(crate) fn not_in_set(&mut self, set: &str, key: Register) -> &mut Self {
        const INVERTED: u32 = 1;
        self.push("lookup", |attributes| {
            attributes.string(1, set).number(2, key.number()).number(5, INVERTED);
        })
    }

    /// Applies the map's verdict for the key, if it has one.
    pub(crate) fn verdict_by_map(&mut self, map: &str, key: Register) -> &mut Self {
        const REGISTER_VERDICT: u32 = 0;
        self.push("lookup", |attributes| {
            attributes.string(1, map).number(2, key.number()).number(3, REGISTER_VERDICT);
        })
    }

    /// Loads the map's value for the key. Stops the rule if there is none.
    pub(crate) fn value_by_map(&mut self, map: &str, key: Register, to: Register) -> &mut Self {
        self.push("lookup", |attributes| {
            attributes.string(1, map).number(2, key.number()).number(3, to.number());
        })
    }

    /// Inserts a map entry with a timeout. An existing key keeps its value and has its timeout reset. Stops the rule if
    /// the map is full. The attributes are those of `nft_dynset_attributes`: 1 set, 3 operation, 4 key register, 5
    /// value register, 6 timeout.
    pub(crate) fn update_map(
        &mut self,
        map: &str,
        (key, value): (Register, Register),
        timeout: Duration,
    ) -> &mut Self {
        const UPDATE: u32 = 1;
        let milliseconds = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self.push("dynset", |attributes| {
            attributes
                .string(1, map)
                .number(3, UPDATE)
                .number(4, key.number())
                .number(5, value.number());
            attributes.bytes(6, &milliseconds.to_be_bytes());
        })
    }

    /// Deletes an entry added by [`Self::update_map`]. The kernel requires a value but ignores it.
    pub(crate) fn delete_from_map(
        &mut self,
        map: &str,
        (key, value): (Register, Register),
    ) -> &mut Self {
        const DELETE: u32 = 2;
        self.push("dynset", |attributes| {
            attributes
                .string(1, map)
                .number(3, DELETE)
                .number(4, key.number())
                .number(5, value.number());
        })
    }

    /// Loads a random number below `count` into a register, in host byte order.
    pub(crate) fn random(&mut self, to: Register, count: u32) -> &mut Self {
        const RANDOM: u32 = 1;
        self.push("numgen", |attributes| {
            attributes.number(1, to.number()).number(2, count).number(3, RANDOM).number(4, 0);
        })
    }

    /// Rewrites the destination to the address and, if there is one, the port in these registers.
    pub(crate) fn destination(
        &mut self,
        family: u8,
        address: Register,
        port: Option<Register>,
    ) -> &mut Self {
        const DNAT: u32 = 1;
        self.push("nat", |attributes| {
            attributes.number(1, DNAT).number(2, u32::from(family));
            attributes.number(3, address.number());
            if let Some(port) = port {
                attributes.number(5, port.number());
            }
        })
    }

    /// Rewrites the source to the address in a register.
    pub(crate) fn source(&mut self, family: u8, address: Register) -> &mut Self {
        const SNAT: u32 = 0;
        self.push("nat", |attributes| {
            attributes.number(1, SNAT).number(2, u32::from(family)).number(3, address.number());
        })
    }

    /// Rewrites the source to the output interface's address.
    pub(crate) fn masquerade(&mut self) -> &mut Self {
        self.push("masq", |_| {})
    }

    /// Loads a constant into a register.
    pub(crate) fn constant(&mut self, to: Register, value: &[u8]) -> &mut Self {
        self.push("immediate", |attributes| {
            attributes.number(1, to.number()).data(2, value);
        })
    }

    /// Exempts the packet from conntrack.
    pub(crate) fn no_track(&mut self) -> &mut Self {
        self.push("notrack", |_| {})
    }

    /// Rejects with ICMP "port unreachable", which a client sees as a refused connection.
    pub(crate) fn reject(&mut self, family: u8) -> &mut Self {
        const ICMP_UNREACHABLE: u32 = 0;
        let code = if family == FAMILY_IPV6 { 4 } else { 3 };
        self.push("reject", |attributes| {
            attributes.number(1, ICMP_UNREACHABLE).bytes(2, &[code]);
        })
    }

    /// Rejects with a TCP reset.
    pub(crate) fn reset(&mut self) -> &mut Self {
        const TCP_RESET: u32 = 1;
        self.push("reject", |attributes| {
            attributes.number(1, TCP_RESET);
        })
    }

    pub(crate) fn verdict(&mut self, verdict: Verdict<'_>) -> &mut Self {
        self.push("immediate", |attributes| {
            attributes.number(1, 0).nest(2, |data| verdict.write(data));
        })
    }
}
