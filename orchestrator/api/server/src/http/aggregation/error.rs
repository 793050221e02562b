//! Errors of the requests that this API server sends to aggregated API servers. They end up in conditions.

use std::time::Duration;

use crate::webhook_client::CallError;

/// Length limit for a message that may quote the response.
const MESSAGE_CHARS_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub(super) enum BackendError {
    #[error("the API server has no front-proxy client certificate yet")]
    NoCertificate,
    /// The error of [`super::FrontProxy::certificate`].
    #[error("{}", podium_std_ext::format_chain(&**.0))]
    Certificate(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The user cannot be written into headers.
    #[error("{0}")]
    Identity(String),
    #[error("{0}")]
    Unreachable(String),
    #[error("the aggregated API server did not respond within {0:?}")]
    TimedOut(Duration),
    #[error("the response is too large")]
    TooLarge,
    #[error(transparent)]
    Rejected(CallError),
    #[error("{}", describe_malformed(.0))]
    Malformed(#[source] serde_json::Error),
}

/// Leaves out the wording that is specific to webhooks.
impl From<CallError> for BackendError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Unreachable(reason) => Self::Unreachable(reason),
            CallError::TooSlow(timeout) => Self::TimedOut(timeout),
            CallError::TooLarge(_) => Self::TooLarge,
            other => Self::Rejected(other),
        }
    }
}

fn describe_malformed(error: &serde_json::Error) -> String {
    let message = format!("cannot read the aggregated API server's response: {error}");
    message.chars().take(MESSAGE_CHARS_MAX).collect()
}
