//! Label selectors and field selectors.

mod field;
mod label;
mod label_parser;

pub use field::{Field, FieldSelector};
pub use label::{LabelSelector, Operator, Requirement};

/// An invalid selector. The message is returned to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub(crate) String);
