//! The way by which administrators take backups and restore them. A backup has every secret, so no role gives it.
//!
//! What is asked and answered is the surroundings'. Bodies are passed on as they come, in both directions.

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

/// See the module.
pub trait Backups: Send + Sync {
    /// What the paths begin with, and their one query parameter.
    fn place(&self) -> (&'static str, &'static str);

    /// Answers an administrator.
    fn answer<'a>(
        &'a self,
        request: BackupRequest<'a>,
    ) -> BoxFuture<'a, Result<BackupResponse, Status>>;
}

/// What is asked of [`Backups`].
pub struct BackupRequest<'a> {
    /// `GET`
    pub method: &'a str,
    /// Behind what all begin with.
    pub path: &'a str,
    /// The value of the parameter; empty without it.
    pub about: &'a str,
    /// A client that waits to be asked sends it when it is first read.
    pub body: ImageBody,
}

/// What [`Backups`] answer.
pub enum BackupResponse {
    /// JSON.
    Document(Value),
    /// Bytes, as they are made.
    Stream(ImageBody),
}

impl Server {
    /// Who answers for this path, and the rest of it.
    pub(in crate::http) fn backups_at<'a>(
        &'a self,
        path: &'a str,
    ) -> Option<(&'a dyn Backups, &'a str)> {
        let backups = &**self.backups.get()?;
        Some((backups, path.strip_prefix(backups.place().0)?))
    }

    pub(in crate::http) async fn handle_backups(
        &self,
        context: &RequestContext<'_>,
        (backups, path): (&dyn Backups, &str),
        incoming: Incoming,
    ) -> Result<Reply, Status> {
        let (user, method): (_, &Method) = (context.user, context.method);
        if !user.is_in(MASTERS) {
            return Err(Status::forbidden_path(
                &user.name,
                &request_info::on_path(method),
                context.path,
            ));
        }
        let about = context.query.get(backups.place().1).unwrap_or_default();
        let ask =
            |body| backups.answer(BackupRequest { method: method.as_str(), path, about, body });
        Ok(match self.upload(context, incoming, ask).await? {
            BackupResponse::Document(value) => response::json(&value),
            BackupResponse::Stream(pieces) => response::byte_stream(pieces),
        })
    }
}
