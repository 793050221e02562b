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
        let stream_options = |kind: &str| {
            let flag = |name| query.flag(name).then_some(true);
            json!({
                "kind": kind, "container": container,
                "stdin": flag("stdin"), "stdout": flag("stdout"), "stderr": flag("stderr"), "tty": flag("tty"),
            })
        };
        let proxy_options = |kind: &str| json!({"kind": kind, "path": path.split(context.path).1});
        let mut options = match path.subresource.as_ref().map(|part| part.action) {
            Some(Action::Exec) => {
                let mut options = stream_options("PodExecOptions");
                options["command"] = query.all("command").collect();
                options
            }
            Some(Action::Attach) => stream_options("PodAttachOptions"),
            Some(Action::PortForward) => {
                let ports = query.all("ports").flat_map(|ports| ports.split(','));
                let ports: Value = ports.filter_map(|port| port.parse::<u16>().ok()).collect();
                json!({"kind": "PodPortForwardOptions", "ports": ports})
            }
            Some(Action::PodProxy) => proxy_options("PodProxyOptions"),
            Some(Action::ServiceProxy) => proxy_options("ServiceProxyOptions"),
            Some(Action::NodeProxy) => proxy_options("NodeProxyOptions"),
            _ => return Ok(()),
        };
        options["apiVersion"] = json!("v1");
        let is_set = |value: &Value| !value.is_null() && value != "" && *value != json!([]);
        object::ensure_map(&mut options).retain(|_, value| is_set(value));
        self.pipeline.admit_action(context.user, &path.target(), &mut options, None).await.map(drop)
    }
}
