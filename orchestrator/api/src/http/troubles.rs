//! `troubles.podium.dev`: what `podium why` and the page read. They are read as stored objects are, but cannot be watched.

use std::sync::Arc;

use http::Method;

use super::reply::{self, Reply};
use super::resource::list_options;
use super::route::ResourcePath;
use super::{Context, Server};
use crate::status::Status;

impl Server {
    pub(super) async fn troubles(
        &self,
        context: &Context<'_>,
        path: &ResourcePath,
    ) -> Result<Reply, Status> {
        if context.method != Method::GET || context.query.flag("watch") {
            return Err(Status::method_not_allowed_on_path());
        }
        let target = path.target();
        let view = self.view(context, &target)?;
        if !path.name.is_empty() {
            let trouble = self.pipeline.trouble(context.user, &target).await?;
            return Ok(view.object(200, Some(&path.resource), &trouble));
        }
        let listing =
            self.pipeline.troubles(context.user, &target, &list_options(context)?).await?;
        let more = listing.remaining.map(|more| format!("{more} more troubles are left out"));
        let mut reply = view.list(Arc::clone(&path.resource), listing);
        reply::warn(&mut reply, more.as_slice());
        Ok(reply)
    }
}
