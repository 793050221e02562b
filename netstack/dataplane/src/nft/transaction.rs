//! Transactional changes to the chains, rules, sets and elements of one nftables table.

use super::expression::{Expressions, Verdict};
use super::message::{self, Attributes, Batch, Kind, attribute, attributes};
use super::socket::{NftError, NftSocket};

/// The most set elements per netlink message. An attribute holds 64 KiB, and an element takes less than 200 bytes.
const ELEMENTS_PER_MESSAGE: usize = 256;

/// The data types that `nft list` uses to print a set. The kernel ignores all but the verdict type.
pub(crate) mod data_type {
    pub(crate) const INTEGER: u32 = 4;
    pub(crate) const IPV4: u32 = 7;
    pub(crate) const IPV6: u32 = 8;
    pub(crate) const PROTOCOL: u32 = 12;
    pub(crate) const PORT: u32 = 13;
    pub(crate) const MARK: u32 = 19;
    pub(crate) const VERDICT: u32 = 0xffff_ff00;

    /// The type of a concatenation: six bits per component. More than five components fall back to an integer.
    pub(crate) fn joined(parts: &[u32]) -> u32 {
        if parts.len() > 5 {
            INTEGER
        } else {
            parts.iter().fold(0, |joined, part| (joined << 6) | part)
        }
    }
}

/// A netfilter hook (`enum nf_inet_hooks`).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TableId {
    pub(crate) family: u8,
    pub(crate) name: &'static str,
}

/// The type and length of a set's keys or a map's values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataType {
    /// One of [`data_type`], or a concatenation of them.
    pub(crate) id: u32,
    pub(crate) bytes: u32,
}

impl DataType {
    pub(crate) const MARK: Self = Self { id: data_type::MARK, bytes: 4 };
    /// A verdict has no length.
    pub(crate) const VERDICT: Self = Self { id: data_type::VERDICT, bytes: 0 };
}

/// The key type, value type and flags of a set or map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SetType {
    pub(crate) key: DataType,
    /// `None` for a plain set.
    pub(crate) value: Option<DataType>,
    /// `nft_set_flags`, excluding the map flag.
    pub(crate) flags: u32,
}

/// The value of a set or map element.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    None,
    Bytes(&'a [u8]),
    Verdict(Verdict<'a>),
}

/// A set or map element read from the kernel.
#[derive(Debug)]
pub(crate) struct Element {
    pub(crate) key: Vec<u8>,
    /// The element's map value; empty for plain sets and for verdict maps.
    pub(crate) value: Vec<u8>,
}

impl Element {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let data =
            |kind| attribute(bytes, kind).and_then(|nest| attribute(nest, 1)).map(<[u8]>::to_vec);
        Some(Self { key: data(1)?, value: data(2).unwrap_or_default() })
    }
}

impl TableId {
    /// Reads the elements of a set. A missing set yields none.
    pub(crate) fn elements(self, socket: &NftSocket, set: &str) -> Result<Vec<Element>, NftError> {
        let request = message::dump(self.family, Kind::GetElement, |request| {
            request.string(1, self.name).string(2, set);
        });
        let messages = socket.dump(&request)?;
        let lists = messages.iter().filter_map(|message| attribute(message, 3));
        Ok(lists.flat_map(attributes).filter_map(|(_, element)| Element::parse(element)).collect())
    }
}

/// A transaction builder. Creation is idempotent, but a deleted object must exist.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) batch: Batch,
    table: &'static str,
}

impl Transaction {
    pub(crate) fn new(table: TableId) -> Self {
        Self { batch: Batch::new(table.family), table: table.name }
    }

    pub(crate) fn commit(self, socket: &NftSocket) -> Result<(), NftError> {
        socket.commit(self.batch)
    }

    pub(crate) fn table(&mut self) {
        self.batch.create(Kind::NewTable, |message| {
            message.string(1, self.table);
        });
    }

    /// Deletes the table with all its content, if it exists.
    pub(crate) fn delete_table(&mut self) {
        self.table();
        self.batch.delete(Kind::DeleteTable, |message| {
            message.string(1, self.table);
        });
    }

    pub(crate) fn chain(&mut self, name: &str) {
        self.batch.create(Kind::NewChain, |message| {
            message.string(1, self.table).string(3, name);
        });
    }

    /// Creates an empty base chain with the policy accept.
    pub(crate) fn base_chain(&mut self, name: &str, kind: &str, hook: Hook, priority: i32) {
        const NF_ACCEPT: u32 = 1;
        self.batch.create(Kind::NewChain, |message| {
            message.string(1, self.table).string(3, name).nest(4, |attributes| {
                attributes.number(1, hook as u32).bytes(2, &priority.to_be_bytes());
            });
            message.number(5, NF_ACCEPT).string(7, kind);
        });
        self.empty_chain(name);
    }

    pub(crate) fn empty_chain(&mut self, name: &str) {
        self.batch.delete(Kind::DeleteRule, |message| {
            message.string(1, self.table).string(2, name);
        });
    }

    /// Deletes a chain and its rules. Nothing may still jump to it.
    pub(crate) fn delete_chain(&mut self, name: &str) {
        self.empty_chain(name);
        self.batch.delete(Kind::DeleteChain, |message| {
            message.string(1, self.table).string(3, name);
        });
    }

    /// Appends a rule to a chain.
    pub(crate) fn rule(&mut self, chain: &str, fill: impl FnOnce(&mut Expressions<'_>)) {
        self.batch.append(Kind::NewRule, |message| {
            message
                .string(1, self.table)
                .string(2, chain)
                .nest(4, |list| fill(&mut Expressions(list)));
        });
    }

    /// Creates a set, or a map if `set_type` has a value type.
    pub(crate) fn set(&mut self, name: &str, set_type: SetType) {
        const MAP: u32 = 8;
        let flags = set_type.flags | if set_type.value.is_some() { MAP } else { 0 };
        // `nft_set_attributes`: 1 table, 2 name, 3 flags, 4 and 5 key type and length, 6 and 7 value type and length,
        // 10 ID.
        self.batch.create(Kind::NewSet, |message| {
            message.string(1, self.table).string(2, name).number(3, flags);
            message.number(4, set_type.key.id).number(5, set_type.key.bytes);
            if let Some(value) = set_type.value {
                message.number(6, value.id);
                if value.bytes > 0 {
                    message.number(7, value.bytes);
                }
            }
            // The kernel requires a set ID, but needs it to be unique only for anonymous sets.
            message.number(10, 1);
        });
    }

    pub(crate) fn add_elements<'a, K: AsRef<[u8]>>(
        &mut self,
        set: &str,
        elements: impl IntoIterator<Item = (K, Value<'a>)>,
    ) {
        let mut elements = elements.into_iter().peekable();
        while elements.peek().is_some() {
            let chunk = elements.by_ref().take(ELEMENTS_PER_MESSAGE);
            self.batch.create(Kind::NewElement, |message| {
                write_elements(message, self.table, set, chunk);
            });
        }
    }

    pub(crate) fn delete_elements<K: AsRef<[u8]>>(
        &mut self,
        set: &str,
        keys: impl IntoIterator<Item = K>,
    ) {
        let mut elements = keys.into_iter().map(|key| (key, Value::None)).peekable();
        while elements.peek().is_some() {
            let chunk = elements.by_ref().take(ELEMENTS_PER_MESSAGE);
            self.batch.delete(Kind::DeleteElement, |message| {
                write_elements(message, self.table, set, chunk);
            });
        }
    }
}

/// Encodes `nft_set_elem_list_attributes`: 1 table, 2 set, 3 elements. In an element, 1 is the key and 2 the value.
fn write_elements<'a, K: AsRef<[u8]>>(
    message: &mut Attributes,
    table: &str,
    set: &str,
    elements: impl Iterator<Item = (K, Value<'a>)>,
) {
    message.string(1, table).string(2, set).nest(3, |list| {
        for (key, value) in elements {
            list.nest(1, |element| {
                element.data(1, key.as_ref());
                match value {
                    Value::None => element,
                    Value::Bytes(bytes) => element.data(2, bytes),
                    Value::Verdict(verdict) => element.nest(2, |data| verdict.write(data)),
                };
            });
        }
    });
}
