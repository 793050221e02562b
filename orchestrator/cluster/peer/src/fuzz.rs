//! Entrances for the fuzzer (`qemu-tests/fuzz`) to what reads the bytes of machines that have proven nothing yet. None may panic.

use crate::announce::{foreign, open, seal_bytes};
use crate::token_proof::{self, TokenKeys};

/// A datagram: as it came, and as somebody with the token would have sealed it.
pub fn announcement(bytes: &[u8]) {
    let key = TokenKeys::new(b"token").announcement;
    let _ = foreign(bytes);
    let _ = open(&seal_bytes(bytes.to_vec(), &key), &key);
}

/// The first frame that a stranger sends on a connection.
pub fn opening(bytes: &[u8]) {
    token_proof::read_opening(bytes);
}
