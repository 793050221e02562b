//! Admission of CONNECT requests to pods, Services and nodes. Webhooks and policies receive the connect options.

use podium_types::object;
use podium_types::resource::Action;
use serde_json::{Value, json};

use crate::http::route::ResourcePath;
use crate::http::{RequestContext, Server};
use crate::status::Status;

impl Server {
    /// Runs admission for an authorized CONNECT request. `container` is the target of an exec or attach.
    pub(super) async fn admit_connection(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        container: &str,
    ) -> Result<(), Status> {
        let query = &context.query;
        let streams = |kind: &str| {
            let flag = |name| query.flag(name).then_some(true);
            json!({
                "kind": kind, "container": container,
                "stdin": flag("stdin"), "stdout": flag("stdout"), "stderr": flag("stderr"), "tty": flag("tty"),
            })
        };
        let proxy = |kind: &str| json!({"kind": kind, "path": path.split(context.path).1});
        let mut options = match path.subresource.as_ref().map(|part| part.action) {
            Some(Action::Exec) => {
                let mut options = streams("PodExecOptions");
                options["command"] = query.all("command").collect();
                options
            }
            Some(Action::Attach) => streams("PodAttachOptions"),
            Some(Action::PortForward) => {
                let ports = query.all("ports").flat_map(|ports| ports.split(','));
                let ports: Value = ports.filter_map(|port| port.parse::<u16>().ok()).collect();
                json!({"kind": "PodPortForwardOptions", "ports": ports})
            }
            Some(Action::PodProxy) => proxy("PodProxyOptions"),
            Some(Action::ServiceProxy) => proxy("ServiceProxyOptions"),
            Some(Action::NodeProxy) => proxy("NodeProxyOptions"),
            _ => return Ok(()),
        };
        options["apiVersion"] = json!("v1");
        let is_said = |value: &Value| !value.is_null() && value != "" && *value != json!([]);
        object::map_of(&mut options).retain(|_, value| is_said(value));
        self.pipeline.admit_action(context.user, &path.target(), &mut options, None).await.map(drop)
    }
}
