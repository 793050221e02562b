//! Error messages with their causes.

use std::error::Error;

/// Formats an error and its causes, separated by colons. A cause that an outer error prints itself is not repeated.
#[must_use]
pub fn format_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Nested(&'static str, #[source] Option<Box<Nested>>);

    #[test]
    fn each_cause_appears_once() {
        let inner = Nested("read failed: disk full", Some(Nested("disk full", None).into()));
        let outer = Nested("cannot start", Some(inner.into()));
        assert_eq!(format_chain(&outer), "cannot start: read failed: disk full");
    }
}
