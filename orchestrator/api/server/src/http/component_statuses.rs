//! HTTP handler for `componentstatuses`. The scheduler and the controllers run on the Raft leader, so each component is
//! healthy if the leader can confirm a read with a quorum.

use std::sync::Arc;

use http::Method;
use podium_types::selector::{FieldSelector, LabelSelector};
use serde_json::json;

use super::resource::list_options;
use super::response::Reply;
use super::route::ResourcePath;
use super::{RequestContext, Server};
use crate::pipeline::{Listing, ServedObject};
use crate::status::Status;

const COMPONENTS: [&str; 3] = ["controller-manager", "etcd-0", "scheduler"];

impl Server {
    /// Gets or lists the ComponentStatuses. All of them report whether the store can serve a read.
    pub(super) async fn read_component_statuses(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
    ) -> Result<Reply, Status> {
        if context.method != Method::GET || context.query.flag("watch") {
            return Err(Status::method_not_allowed_on_path());
        }
        let target = path.target();
        let is_list = path.name.is_empty();
        let verb = if is_list { "list" } else { "get" };
        self.pipeline.authorize_target(context.user, verb, &target).await?;
        let view = self.view(context, &target)?;
        let condition = match self.pipeline.store().read().await {
            Ok(_) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
            Err(error) => json!({"type": "Healthy", "status": "False", "error": error.to_string()}),
        };
        let describe = |name: &str| json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name}, "conditions": [condition]});
        let serve = |object| ServedObject::from_value(Arc::clone(&path.resource), object);
        if !is_list {
            if !COMPONENTS.contains(&path.name.as_str()) {
                return Err(Status::not_found(&path.resource.names, &path.name));
            }
            return Ok(view.object(200, Some(&path.resource), &serve(describe(&path.name))));
        }
        let options = list_options(context)?;
        let labels = LabelSelector::parse(&options.label_selector);
        let labels = labels.map_err(|error| Status::bad_request(error.to_string()))?;
        let fields = FieldSelector::parse(&path.resource, &options.field_selector);
        let fields = fields.map_err(|error| Status::bad_request(error.to_string()))?;
        let objects = COMPONENTS.into_iter().map(describe);
        let selected = objects.filter(|object| labels.matches(object) && fields.matches(object));
        let listing = Listing {
            items: selected.map(serve).collect(),
            revision: self.pipeline.store().local().revision().0,
            continue_token: None,
            remaining: None,
        };
        view.list(Arc::clone(&path.resource), listing).await
    }
}
