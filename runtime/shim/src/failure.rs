//! Converts the shim's errors into the failure replies that it sends to the node agent.

use std::error::Error;

use podium_shim_protocol::{Failure, FailureKind};

/// Encloses an embedded failure. JSON escapes this character, so it cannot occur within one.
const DELIMITER: char = '\u{1}';

/// Formats an error and its causes as one line.
pub(crate) fn chain(error: &dyn Error) -> String {
    podium_std_ext::format_chain(error).replace('\n', " ")
}

pub(crate) fn of(kind: FailureKind, error: &dyn Error) -> Failure {
    Failure { kind, message: chain(error) }
}

pub(crate) fn with_context(kind: FailureKind, context: &str, error: &dyn Error) -> Failure {
    new(kind, format!("{context}: {}", chain(error)))
}

pub(crate) fn new(kind: FailureKind, message: impl Into<String>) -> Failure {
    Failure { kind, message: message.into() }
}

/// Encodes a failure for the text of an error, because libcontainer passes nothing else out of a container's process.
pub(crate) fn embed(failure: &Failure) -> String {
    format!("{DELIMITER}{}{DELIMITER}", serde_json::json!(failure))
}

/// Returns the failure that [`embed`] has put into an error of the runtime. Any other error is a
/// [`FailureKind::System`].
pub(crate) fn of_runtime(error: &dyn Error) -> Failure {
    // libcontainer's cleanup may fail by running too early. The shim retries its own cleanup afterwards.
    const CLEANUP: &str = ". error during cleanup";
    let text = chain(error);
    let embedded = text.split(DELIMITER).nth(1).and_then(|json| serde_json::from_str(json).ok());
    embedded
        .unwrap_or_else(|| new(FailureKind::System, text.split(CLEANUP).next().unwrap_or(&text)))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn embedded_failure_survives_the_runtimes_wrapping() {
        let failure =
            new(FailureKind::ExecuteDenied, "cannot execute \"a\u{1}\n\": Permission denied");
        let text =
            format!("failed to create container: {}. error during cleanup: busy", embed(&failure));
        assert_eq!(of_runtime(&io::Error::other(text)), failure);
    }

    #[test]
    fn wording_of_an_error_does_not_set_its_kind() {
        let message = "cannot change to workingDir \"/cannot execute \"";
        let error = io::Error::other(format!("{message}. error during cleanup: busy"));
        assert_eq!(of_runtime(&error), new(FailureKind::System, message));
    }
}
