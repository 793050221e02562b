//! What nodes say to each other, in the bytes in which versions that landed say it. Machines of several versions are one cluster while it
//! is upgraded, so what is here never changes: a new shape is a new variant behind all others, or a new name of a protocol.

pub(crate) use podium_uplink::golden::check;
