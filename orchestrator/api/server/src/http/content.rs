//! Media types and content negotiation: JSON, YAML and protobuf, Table output, and gzip.

pub(super) mod body;
pub(super) mod cache;
pub(super) mod compress;
pub(super) mod negotiate;
pub(super) mod protobuf;
pub(super) mod transform;
