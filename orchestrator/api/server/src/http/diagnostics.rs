//! HTTP handler for the `troubles.podium.dev` resource. A Trouble is a diagnosis of an unhealthy object, shown by
//! `podium why` and the dashboard. Supports get and list, but not watch.

use std::sync::Arc;

use http::Method;
use podium_tasks::spawn_blocking;
use podium_types::panic_containment::contain;
use tokio::sync::Semaphore;

use super::resource::list_options;
use super::response::{self, Reply};
use super::route::ResourcePath;
use super::{RequestContext, Server};
use crate::status::Status;

/// Limits concurrent diagnosis runs.
static DIAGNOSIS_PERMITS: Semaphore = Semaphore::const_new(2);

/// Runs a diagnosis on a blocking thread. It holds its permit until done, even if the client disconnects.
async fn run_blocking<T: Send + 'static>(
    diagnose: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let permit = DIAGNOSIS_PERMITS.acquire().await.map_err(Status::internal)?;
    let task = spawn_blocking(move || {
        let _permit = permit;
        contain(crate::panics::COMPONENT, diagnose).map_err(Status::internal)?
    });
    task.await.map_err(Status::internal)?
}

impl Server {
    /// Diagnoses the cluster, and returns one Trouble or a list of them.
    pub(super) async fn troubles(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
    ) -> Result<Reply, Status> {
        if context.method != Method::GET || context.query.flag("watch") {
            return Err(Status::method_not_allowed_on_path());
        }
        let target = path.target();
        let view = self.view(context, &target)?;
        if !path.name.is_empty() {
            let diagnose = self.pipeline.diagnose_one(context.user, &target).await?;
            let trouble = run_blocking(diagnose).await?;
            return Ok(view.object(200, Some(&path.resource), &trouble));
        }
        let diagnose =
            self.pipeline.list_troubles(context.user, &target, &list_options(context)?).await?;
        let listing = run_blocking(diagnose).await?;
        let omitted = listing.remaining.map(|omitted| {
            format!("the list is truncated: {omitted} more Trouble objects are not shown")
        });
        let mut reply = view.list(Arc::clone(&path.resource), listing).await?;
        response::warn(&mut reply, omitted.as_slice());
        Ok(reply)
    }
}
