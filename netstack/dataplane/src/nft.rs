//! nf_tables over netlink, without the `nft` program: the few messages and expressions that the data path uses.
//!
//! [`message`] builds bytes, [`expression`] rules, [`transaction`] what a table has, [`socket`] sends a batch, which the kernel applies as one transaction:
//! all of it or nothing, and no packet sees half of it. The names and numbers are those of the kernel's
//! `include/uapi/linux/netfilter/nf_tables.h`.

pub(crate) mod expression;
pub(crate) mod message;
pub(crate) mod socket;
pub(crate) mod transaction;

use crate::DataplaneError;

/// Says what was being done when the kernel refused.
pub(crate) fn failed(what: &'static str) -> impl Fn(socket::NftError) -> DataplaneError {
    move |error| DataplaneError::Nft { what, source: Box::new(error) }
}
