//! Backup and restore endpoints. A backup contains every secret, so only administrators have access and no role grants
//! it.
//!
//! The `node` daemon implements the operations. Bodies are streamed in both directions.

use futures::future::BoxFuture;
use http::Method;
use hyper::body::Incoming;
use serde_json::Value;

use crate::authentication::MASTERS;
use crate::http::response::{self, Reply};
use crate::http::{RequestContext, Server};
use crate::machines::ImageBody;
use crate::request_info;
use crate::status::Status;

/// Handler for backup and restore requests.
pub trait Backups: Send + Sync {
    /// Returns the path prefix and the name of the query parameter.
    fn route(&self) -> (&'static str, &'static str);

    /// Handles an administrator's request.
    fn answer<'a>(
        &'a self,
        request: BackupRequest<'a>,
    ) -> BoxFuture<'a, Result<BackupResponse, Status>>;
}

/// A request to [`Backups`].
pub struct BackupRequest<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The path after the prefix.
    pub path: &'a str,
    /// The value of the handler's query parameter. Empty if it is absent.
    pub parameter: &'a str,
    /// The request body. The first read sends `100 Continue` if the client expects it.
    pub body: ImageBody,
}

/// A response from [`Backups`].
pub enum BackupResponse {
    /// A JSON document.
    Document(Value),
    /// A byte stream.
    Stream(ImageBody),
}

impl Server {
    /// Returns the handler and the remaining path, if this is a backup path.
    pub(in crate::http) fn backups_at<'a>(
        &'a self,
        path: &'a str,
    ) -> Option<(&'a dyn Backups, &'a str)> {
        let backups = &**self.backups.get()?;
        let (prefix, _) = backups.route();
        Some((backups, path.strip_prefix(prefix)?))
    }

    /// Streams an administrator's request to the backup handler, and rejects all other users. The handler names the one
    /// query parameter that it takes, and receives its value as `parameter`.
    pub(in crate::http) async fn handle_backups(
        &self,
        context: &RequestContext<'_>,
        (backups, path): (&dyn Backups, &str),
        incoming: Incoming,
    ) -> Result<Reply, Status> {
        let user = context.user;
        let method: &Method = context.method;
        if !user.is_in_group(MASTERS) {
            return Err(Status::forbidden_path(
                &user.name,
                &request_info::non_resource_verb(method),
                context.path,
            ));
        }
        let (_, parameter) = backups.route();
        let about = context.query.get(parameter).unwrap_or_default();
        let handle = |body| {
            backups.answer(BackupRequest { method: method.as_str(), path, parameter: about, body })
        };
        Ok(match self.upload(context, incoming, handle).await? {
            BackupResponse::Document(value) => response::json(&value),
            BackupResponse::Stream(chunks) => response::byte_stream(chunks),
        })
    }
}
