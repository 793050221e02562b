//! The forms in which objects come and go: JSON, YAML and protobuf, whole or as rows, plain or packed.

pub(super) mod body;
pub(super) mod compress;
pub(super) mod negotiate;
pub(super) mod transform;
