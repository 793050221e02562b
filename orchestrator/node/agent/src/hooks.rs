//! Container lifecycle hooks (`postStart` and `preStop`).

use std::time::Duration;

use podium_types::k8s::api::core::v1::LifecycleHandler;

use crate::http::{self, GetError, HttpError};
use crate::probes::Target;
use crate::probes::exec::{self, CaptureError, CapturedOutput};

/// Timeout for HTTP lifecycle hooks, for which the API defines none. A response after this time is no longer useful.
const HTTP_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed lifecycle hook.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HookError {
    #[error(transparent)]
    Exec(#[from] CaptureError),
    #[error("command exited with {code}: {output}")]
    ExitCode { code: i32, output: String },
    #[error(transparent)]
    InvalidAction(#[from] HttpError),
    #[error(transparent)]
    Get(#[from] GetError),
    #[error("HTTP status {0}")]
    Status(u16),
}

/// Runs a hook to completion. The pod state machine decides how long to wait for it.
pub(crate) async fn run(handler: &LifecycleHandler, target: &Target<'_>) -> Result<(), HookError> {
    if let Some(action) = &handler.exec {
        let command = action.command.clone().unwrap_or_default();
        return match exec::capture(target.shim, &target.id, command).await? {
            CapturedOutput { code: 0, .. } => Ok(()),
            CapturedOutput { code, output } => Err(HookError::ExitCode { code, output }),
        };
    }
    if let Some(action) = &handler.http_get {
        let request = http::Request::from_action(action, target.container, target.address)?;
        return match http::get(&request, HTTP_TIMEOUT).await?.status {
            200..=399 => Ok(()),
            status => Err(HookError::Status(status)),
        };
    }
    if let Some(action) = &handler.sleep {
        tokio::time::sleep(Duration::from_secs(u64::try_from(action.seconds).unwrap_or(0))).await;
    }
    // A tcpSocket hook does nothing, as in kubelet: the API keeps the field for compatibility only.
    Ok(())
}
