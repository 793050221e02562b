//! The expressions of our rules. A rule is a list of them; each reads and writes registers.
//!
//! Registers are named as in the kernel's 32-bit scheme: [`Register(0)`](Register) is `NFT_REG32_00`. A value longer than
//! four bytes takes the registers that follow.

use std::time::Duration;

use super::message::{Attributes, FAMILY_IPV6};

/// A 32-bit register.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Register(pub(crate) u32);

impl Register {
    /// `NFT_REG32_00` is 8.
    pub(crate) fn number(self) -> u32 {
        8 + self.0
    }
}

/// Where a packet's bytes are counted from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Header {
    /// The IP header.
    Network = 1,
    /// The TCP, UDP or SCTP header.
    Transport = 2,
}

/// What a rule does with a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict<'a> {
    /// On to the next hook.
    Accept,
    /// It ends here, without a word.
    Drop,
    /// Back to the chain that jumped here.
    Return,
    /// Through that chain, and then on.
    Jump(&'a str),
    /// Through that chain, in place of the rest of this one.
    Goto(&'a str),
}

impl Verdict<'_> {
    /// As the data of a rule or of an element.
    pub(crate) fn write(self, data: &mut Attributes) {
        let (code, chain): (i32, _) = match self {
            Self::Accept => (1, None),
            Self::Drop => (0, None),
            Self::Return => (-5, None),
            Self::Jump(chain) => (-3, Some(chain)),
            Self::Goto(chain) => (-4, Some(chain)),
        };
        data.nest(2, |it| {
            it.bytes(1, &code.to_be_bytes());
            if let Some(chain) = chain {
                it.string(2, chain);
            }
        });
    }
}

/// A rule's expressions, being written.
#[derive(Debug)]
pub(crate) struct Expressions<'a>(pub(crate) &'a mut Attributes);

const LIST_ELEMENT: u16 = 1;

impl Expressions<'_> {
    /// Any expression, by the kernel's name for it.
    pub(crate) fn push(&mut self, name: &str, fill: impl FnOnce(&mut Attributes)) -> &mut Self {
        self.0.nest(LIST_ELEMENT, |it| {
            it.string(1, name).nest(2, fill);
        });
        self
    }

    /// Packet bytes into a register.
    pub(crate) fn payload(
        &mut self,
        to: Register,
        header: Header,
        offset: u32,
        length: u32,
    ) -> &mut Self {
        self.push("payload", |it| {
            it.number(1, to.number()).number(2, header as u32).number(3, offset).number(4, length);
        })
    }

    /// The transport protocol's number into a register.
    pub(crate) fn protocol(&mut self, to: Register) -> &mut Self {
        const META_L4PROTO: u32 = 16;
        self.meta(to, META_L4PROTO)
    }

    /// What the kernel knows about the packet (`nft_meta_keys`) into a register.
    pub(crate) fn meta(&mut self, to: Register, key: u32) -> &mut Self {
        self.push("meta", |it| {
            it.number(1, to.number()).number(2, key);
        })
    }

    /// Goes on only if the connection's destination was rewritten. Uses the register.
    pub(crate) fn redirected(&mut self, register: Register) -> &mut Self {
        const CT_STATUS: u32 = 2;
        const DESTINATION_NAT: u32 = 1 << 5;
        self.push("ct", |it| {
            it.number(1, register.number()).number(2, CT_STATUS);
        });
        // The kernel's own word, in host order.
        self.mask(register, &DESTINATION_NAT.to_ne_bytes()).compare(register, false, &[0; 4])
    }

    /// Goes on only if the register's first bytes are (or are not) `value`.
    pub(crate) fn compare(&mut self, register: Register, equal: bool, value: &[u8]) -> &mut Self {
        self.push("cmp", |it| {
            it.number(1, register.number()).number(2, u32::from(!equal)).nest(3, |it| {
                it.bytes(1, value);
            });
        })
    }

    /// Keeps only the bits of `mask` in a register.
    pub(crate) fn mask(&mut self, register: Register, mask: &[u8]) -> &mut Self {
        let bytes = u32::try_from(mask.len()).unwrap_or(u32::MAX);
        self.push("bitwise", |it| {
            it.number(1, register.number()).number(2, register.number()).number(3, bytes);
            it.nest(4, |it| {
                it.bytes(1, mask);
            });
            it.nest(5, |it| {
                it.bytes(1, &vec![0; mask.len()]);
            });
        })
    }

    /// Goes on only if the set holds what is in the registers.
    pub(crate) fn in_set(&mut self, set: &str, key: Register) -> &mut Self {
        self.push("lookup", |it| {
            it.string(1, set).number(2, key.number());
        })
    }

    /// Goes on only if the set does not hold what is in the registers.
    pub(crate) fn not_in_set(&mut self, set: &str, key: Register) -> &mut Self {
        const INVERTED: u32 = 1;
        self.push("lookup", |it| {
            it.string(1, set).number(2, key.number()).number(5, INVERTED);
        })
    }

    /// Does what the map says of what is in the registers; goes on if it says nothing.
    pub(crate) fn verdict_by_map(&mut self, map: &str, key: Register) -> &mut Self {
        const REGISTER_VERDICT: u32 = 0;
        self.push("lookup", |it| {
            it.string(1, map).number(2, key.number()).number(3, REGISTER_VERDICT);
        })
    }

    /// The map's value for what is in the registers; ends the rule if it has none.
    pub(crate) fn value_by_map(&mut self, map: &str, key: Register, to: Register) -> &mut Self {
        self.push("lookup", |it| {
            it.string(1, map).number(2, key.number()).number(3, to.number());
        })
    }

    /// Puts a key and its value into a map for a time; a key that is there keeps its value and gets the time anew. Ends the rule if
    /// the map is full.
    pub(crate) fn remember(
        &mut self,
        map: &str,
        (key, value): (Register, Register),
        time: Duration,
    ) -> &mut Self {
        const UPDATE: u32 = 1;
        let milliseconds = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.push("dynset", |it| {
            it.string(1, map).number(3, UPDATE).number(4, key.number()).number(5, value.number());
            it.bytes(6, &milliseconds.to_be_bytes());
        })
    }

    /// Takes a key out of a map that [`Self::remember`] fills. The kernel wants to be told a value, and does not look at it.
    pub(crate) fn forget(&mut self, map: &str, (key, value): (Register, Register)) -> &mut Self {
        const DELETE: u32 = 2;
        self.push("dynset", |it| {
            it.string(1, map).number(3, DELETE).number(4, key.number()).number(5, value.number());
        })
    }

    /// A random number below `count`, in host order.
    pub(crate) fn random(&mut self, to: Register, count: u32) -> &mut Self {
        const RANDOM: u32 = 1;
        self.push("numgen", |it| {
            it.number(1, to.number()).number(2, count).number(3, RANDOM).number(4, 0);
        })
    }

    /// Rewrites the destination to the address and port in two registers.
    pub(crate) fn destination(
        &mut self,
        family: u8,
        address: Register,
        port: Register,
    ) -> &mut Self {
        const DNAT: u32 = 1;
        self.push("nat", |it| {
            it.number(1, DNAT).number(2, u32::from(family));
            it.number(3, address.number()).number(5, port.number());
        })
    }

    /// Rewrites the source to the address in a register.
    pub(crate) fn source(&mut self, family: u8, address: Register) -> &mut Self {
        const SNAT: u32 = 0;
        self.push("nat", |it| {
            it.number(1, SNAT).number(2, u32::from(family)).number(3, address.number());
        })
    }

    /// Rewrites the source to the address of the link by which the packet leaves.
    pub(crate) fn masquerade(&mut self) -> &mut Self {
        self.push("masq", |_| {})
    }

    /// A constant into a register.
    pub(crate) fn constant(&mut self, to: Register, value: &[u8]) -> &mut Self {
        self.push("immediate", |it| {
            it.number(1, to.number()).nest(2, |it| {
                it.bytes(1, value);
            });
        })
    }

    /// Makes no conntrack entry for the packet.
    pub(crate) fn no_track(&mut self) -> &mut Self {
        self.push("notrack", |_| {})
    }

    /// Answers "port unreachable" in the ICMP of the table's family, which a client sees as a refused connection.
    pub(crate) fn refuse(&mut self, family: u8) -> &mut Self {
        const ICMP_UNREACHABLE: u32 = 0;
        let code = if family == FAMILY_IPV6 { 4 } else { 3 };
        self.push("reject", |it| {
            it.number(1, ICMP_UNREACHABLE).bytes(2, &[code]);
        })
    }

    /// Ends the TCP connection that the packet belongs to, as its other end would that does not know it.
    pub(crate) fn reset(&mut self) -> &mut Self {
        const TCP_RESET: u32 = 1;
        self.push("reject", |it| {
            it.number(1, TCP_RESET);
        })
    }

    /// Says where the packet goes on.
    pub(crate) fn verdict(&mut self, verdict: Verdict<'_>) -> &mut Self {
        self.push("immediate", |it| {
            it.number(1, 0).nest(2, |it| verdict.write(it));
        })
    }
}
