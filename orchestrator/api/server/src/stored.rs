//! Reads stored objects as JSON.

use podium_store::Record;
use serde_json::Value;

/// The store holds only JSON that this server encoded, and verifies its checksums, so a failure is a bug. It is logged,
/// `podium why` reports it, and the result is null, which grants no permission and lets the object be deleted.
pub(crate) fn parse(record: &Record) -> Value {
    serde_json::from_slice(&record.value).unwrap_or_else(|error| {
        tracing::error!(key = %record.key, %error, "cannot parse a stored object");
        Value::Null
    })
}
